//! Listing and counting suspended workflows.
//!
//! In `jobs`, a suspended workflow looks like any delayed job, and another index on `jobs` or
//! `steps` would slow down all other work. So each suspended workflow has a row in `suspensions`.
//! Running a workflow never depends on that row, and it is only written under the job's row lock.
//!
//! The SQL function `wake_run` inserts the row. Claims leave it alone, to stay cheap, so readers
//! compare its claim count with the job's. The first of these deletes it:
//!
//! - `save_step`, when the resumed handler reaches a wait.
//! - The statement that makes the job pending again: a retry, release, lease expiry or continuation.
//! - `leave_run`, when the job finishes, dies or is cancelled.
//!
//! A page therefore skips at most one outdated row per running job.

use alkstore::engine::Scope::AutoCommit;
use alkstore::engine::{SuspendedPage, UnexpectedSignal};
use alkstore::{Job, Result, Step};
use sqlx::postgres::PgRow;

use super::step;
use crate::Postgres;
use crate::queue::list::SIZE;
use crate::queue::row::{CLAIMED, CLAIMED_FOREVER, LIVE, job};
use crate::sql::{MAX, NOW, add_duration, get, replacing, within_bytes};
use crate::statement::{Statement, arguments};

/// The always-true predicates of the two partial indexes. A query can only use the index whose
/// predicate it repeats, so the planner can't choose the other one and then sort or filter.
const BY_TIME: &str = "num_nonnulls(queue) = 1";
const BY_NAME: &str = "num_nonnulls(name) = 1";

#[derive(Debug)]
pub(super) struct Suspensions {
    by_time: Statement,
    by_name: Statement,
    waits: Statement,
    unexpected_signals: Statement,
}

impl Suspensions {
    pub(super) fn new(schema: &str) -> Self {
        let waits = format!(
            "SELECT wait.* FROM (SELECT DISTINCT unnest($run_ids::bigint[]) AS id) AS given CROSS JOIN LATERAL ({}) AS wait",
            current_wait(schema, "given.id")
        );
        Self {
            by_time: page(schema, BY_TIME),
            by_name: page(schema, &format!("{BY_NAME} AND name = $name")),
            waits: Statement::reading("reading steps", "run_ids", waits),
            unexpected_signals: unexpected_signals(schema),
        }
    }
}

/// Selects a workflow's row in `suspensions`, unless the job has been claimed since.
fn current(schema: &str, run_id: &str) -> String {
    format!(
        "SELECT * FROM {schema}.suspensions WHERE run_id = {run_id}
            AND claims = (SELECT attempts + released FROM {schema}.jobs WHERE id = job) OFFSET 0"
    )
}

/// Selects the step that a workflow is suspended at, and its `job` and `queue`. Here and below,
/// `OFFSET 0` forces a lookup per row instead of a join that could scan a whole table.
fn current_wait(schema: &str, run_id: &str) -> String {
    let current = current(schema, run_id);
    format!(
        "SELECT * FROM ({current}) AS suspension CROSS JOIN LATERAL (
            SELECT number, kind, deadline, ended_at, fan_in, suspended_by, CASE kind WHEN 'retry' THEN value END AS value FROM {schema}.steps
            WHERE run_id = suspension.run_id AND number = suspension.step OFFSET 0
        ) AS stored"
    )
}

/// For a row of `steps`, the time since which it has suspended its job, or null.
pub(super) fn suspended_at(schema: &str) -> String {
    let current = current(schema, "steps.run_id");
    format!(
        "CASE WHEN suspended_by IS NOT NULL THEN (SELECT suspended_at FROM ({current}) AS suspension WHERE step = number) END"
    )
}

/// Selects workflows in `$queue` after the cursor `($after_time, $after_id)`, with the optional minimum age `$min_age_s`.
/// The page is limited to `$limit` jobs and `$bytes` bytes.
fn page(schema: &str, condition: &str) -> Statement {
    let order = "suspended_at, workflow_id";
    let jobs = format!(
        "SELECT live.*, {order} FROM (
            SELECT run_id AS workflow_id, job, claims, suspended_at FROM {schema}.suspensions
            WHERE queue = $queue AND {condition} AND (suspended_at, run_id) > ($after_time, $after_id) AND suspended_at <= coalesce({NOW} - $min_age_s, {MAX})
        ) AS suspension CROSS JOIN LATERAL (
            SELECT {LIVE} FROM {schema}.jobs WHERE id = job AND attempts + released = claims OFFSET 0
        ) AS live ORDER BY {order} LIMIT $limit"
    );
    Statement::reading(
        "listing jobs",
        "clock_offset, queue, after_time, after_id, min_age_s, limit, bytes, name",
        within_bytes(&jobs, order, SIZE, "$bytes"),
    )
}

/// Selects up to `$limit` unexpected signals that are at least `$min_age_s` seconds old.
fn unexpected_signals(schema: &str) -> Statement {
    let wait = current_wait(schema, "held.run_id");
    let text = format!(
        "SELECT wait.queue, wait.job, held.name, held.sent_at, wait.name AS awaited FROM (
            SELECT DISTINCT ON (run_id) run_id, name, sent_at FROM {schema}.signals
            WHERE number > 0 AND sent_at <= {NOW} - $min_age_s ORDER BY run_id, number
        ) AS held CROSS JOIN LATERAL ({wait}) AS wait
        WHERE wait.kind = 'signal'
            AND (SELECT true FROM {schema}.signals WHERE run_id = held.run_id AND number > 0 AND name = wait.name LIMIT 1) IS NULL
        ORDER BY held.run_id LIMIT $limit"
    );
    Statement::reading("reading signals", "clock_offset, min_age_s, limit", text)
}

/// Counts a queue's suspended workflows up to `limit`. Subtracting the few rows whose jobs are
/// running is much cheaper than looking up every row's job.
pub(in crate::queue) fn count(schema: &str, queue: &str, limit: &str) -> String {
    let rows = format!("SELECT FROM {schema}.suspensions WHERE queue = {queue} AND {BY_TIME}");
    let running = [CLAIMED, CLAIMED_FOREVER].map(|is_claimed| {
        format!(
            "(SELECT count((SELECT true FROM {schema}.suspensions WHERE run_id = jobs.run_id AND queue = {queue})) FROM {schema}.jobs
            WHERE hashtextextended(queue, 0) = hashtextextended({queue} COLLATE \"C\", 0) AND {is_claimed} AND has_begun)"
        )
    });
    let running = running.join(" + ");
    let limit = add_duration(limit, "running");
    format!(
        "CASE WHEN EXISTS ({rows} OFFSET 0) THEN (
            SELECT (SELECT count(*) FROM ({rows} LIMIT {limit}) AS counted) - running FROM (SELECT {running} AS running OFFSET 0) AS outdated
        ) ELSE 0 END"
    )
}

/// Deletes the rows of the workflows in the CTE `jobs`.
pub(in crate::queue) fn delete(schema: &str, jobs: &str) -> String {
    format!(
        "DELETE FROM {schema}.suspensions WHERE run_id = ANY (ARRAY(SELECT run_id FROM {jobs} WHERE run_id IS NOT NULL))"
    )
}

/// The clause that makes an insert overwrite the workflow's previous row.
pub(in crate::queue) fn replace_on_conflict() -> String {
    let assignments = replacing("job, claims, step, suspended_at, queue, name");
    format!("ON CONFLICT (run_id) DO UPDATE SET {assignments}")
}

/// Adds rows for the imported `waits`, a relation named `given`. The jobs and steps must already be
/// stored. Exports from older releases have no `suspended_at`, so we estimate it.
pub(crate) fn import(schema: &str, waits: &str) -> String {
    let replace = replace_on_conflict();
    format!(
        "INSERT INTO {schema}.suspensions
        SELECT DISTINCT ON (run_id) run_id, id, suspended_by, number, coalesce(suspended_at, (
            SELECT ended_at FROM {schema}.steps WHERE run_id = given.run_id AND ended_at IS NOT NULL ORDER BY number DESC LIMIT 1
        ), created_at), queue, name
        FROM {waits} CROSS JOIN LATERAL (
            SELECT id, queue, created_at FROM {schema}.jobs
            WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = given.run_id), given.run_id)
                AND attempts + released = suspended_by AND worker_id IS NULL OFFSET 0
        ) AS live ORDER BY run_id, number DESC {replace}"
    )
}

impl Postgres {
    fn suspensions(&self) -> &Suspensions {
        &self.sql().workflows.suspensions
    }

    pub(crate) async fn read_suspended(&self, page: SuspendedPage<'_>) -> Result<Vec<(Job, i64)>> {
        let inner = self.inner();
        let list = match page.name {
            Some(_) => &self.suspensions().by_name,
            None => &self.suspensions().by_time,
        };
        let (after_time, after_id) = page.after;
        let arguments = || {
            arguments![inner.arguments();
                queue = page.queue, after_time, after_id, min_age_s = page.min_age_s,
                limit = page.limit, bytes = page.bytes, name = page.name]
        };
        let read = |row: &PgRow| Ok((job(row)?, get(row, "suspended_at")?));
        inner.read(AutoCommit, list, arguments, read).await
    }

    pub(crate) async fn read_waits(&self, run_ids: &[i64]) -> Result<Vec<Step>> {
        let waits = &self.suspensions().waits;
        self.inner()
            .read(AutoCommit, waits, || arguments![run_ids], step)
            .await
    }

    pub(crate) async fn read_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> Result<Vec<UnexpectedSignal>> {
        let inner = self.inner();
        let list = &self.suspensions().unexpected_signals;
        let arguments = || arguments![inner.arguments(); min_age_s, limit];
        let read = |row: &PgRow| {
            let mut signal = UnexpectedSignal::default();
            signal.queue = get(row, "queue")?;
            signal.job = get(row, "job")?;
            signal.name = get(row, "name")?;
            signal.sent_at = get(row, "sent_at")?;
            signal.awaited = get(row, "awaited")?;
            Ok(signal)
        };
        inner.read(AutoCommit, list, arguments, read).await
    }
}
