//! The part of a sweep that stands in for a claim.
//!
//! Deleting a job leaves a [check](crate::queue::check), and the queue's next claim then deletes the job's signals, its
//! fan-in and its group's name. A queue without a worker has no next claim. Checks also resume workflows and release
//! follow-ups, so a sweep can't just delete them. It runs the claim's own function instead, under the queue's lock.

use alkstore::Result;
use alkstore::engine::__claims_clean_up;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::queue::check::NO_GROUP;
use crate::queue::row::{IMMEDIATELY, SAME_QUEUE_HASH};
use crate::queue::wake::waking;
use crate::sql::{NOW, READ_NOW, SAME_NOW, get, literal};
use crate::statement::{Scope, Statement, arguments};

/// High, because each search for empty groups starts over and must skip the groups that still have jobs.
const MAX_ROWS: i64 = 10_000;
/// How many rows of each table a sweep examines while claims can do the rest.
const FIRST_ROWS: i64 = 200;
/// How many checks `follow_fan_ins` takes.
const CHECKS_PER_CALL: i64 = 1024;
/// Bounds the calls that a round can waste on locked jobs.
const MAX_CALLS: i64 = 64;

#[derive(Debug)]
pub(in crate::queue) struct Leftovers {
    forget_groups: Statement,
    forget_first_groups: Statement,
    measure: Statement,
    follow_checks: Statement,
}

/// A queue's checks for workflows and fan-ins. Processing them makes this smaller, unless their jobs are locked.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Backlog {
    /// A workflow's check can turn into several for its fan-ins, so these are compared first.
    workflows: i64,
    fan_ins: i64,
    /// Shrinks while a large fan-in's results are deleted, lowest id first.
    result_span: i64,
}

impl Leftovers {
    pub(in crate::queue) fn new(schema: &str, channel: &str) -> Self {
        // If a claim has the lock, it does this work.
        let name = format!("(parse_ident({}))[1]", literal(schema));
        let try_lock = &format!(
            "pg_try_advisory_xact_lock(hashtextextended({name} || ' queue ' || $queue::text, 0))"
        );
        let measure = format!(
            "SELECT count(run_id) AS workflows, count(fan_in) AS fan_ins, coalesce(sum((
                SELECT max(job) - min(job) FROM {schema}.ended_members WHERE fan_in = group_checks.fan_in
            )), 0)::bigint AS result_span FROM {schema}.group_checks WHERE queue = $queue AND group_key = {NO_GROUP}"
        );
        let follow_checks = format!(
            "SELECT CASE WHEN {try_lock} THEN {schema}.follow_fan_ins({NOW}, $queue, repeat('0', 32)::uuid, false) END, {}",
            waking(channel, "true")
        );
        let forget = |limit| {
            Statement::new(
                "sweeping",
                "clock_offset, queue",
                forget_groups(schema, try_lock, limit),
            )
        };
        Self {
            forget_groups: forget(None),
            forget_first_groups: forget(Some(FIRST_ROWS)),
            measure: Statement::reading("sweeping", "queue", measure),
            follow_checks: Statement::new("sweeping", "clock_offset, queue, wakes", follow_checks),
        }
    }
}

/// Deletes rows that name a group of `$queue` without jobs, and returns a row if there may be
/// more. With a `limit`, it only examines that many rows of each table.
///
/// A job that our snapshot misses has its own check, which we miss too. The search comes before the
/// lock, so it delays no claim.
fn forget_groups(schema: &str, try_lock: &str, limit: Option<i64>) -> String {
    // The order keeps a plan that was made for an empty table on the right index.
    let find = |table: &str, column: &str, condition: &str, order: &str| {
        let rows =
            format!("{schema}.{table} AS leftover WHERE {condition} AND group_key <> {NO_GROUP}");
        let is_empty = format!(
            "(SELECT true FROM {schema}.jobs WHERE queue = $queue AND group_key = leftover.group_key LIMIT 1) IS NULL"
        );
        match limit {
            None => format!(
                "SELECT {column} FROM {rows} AND {is_empty} ORDER BY {order} LIMIT {MAX_ROWS}"
            ),
            Some(limit) => format!(
                "SELECT {column} FROM (SELECT ctid, group_key FROM {rows} ORDER BY {order} LIMIT {limit}) AS leftover WHERE {is_empty}"
            ),
        }
    };
    let of_queue = format!("{SAME_QUEUE_HASH} AND queue IS NOT DISTINCT FROM $queue");
    // A job inserts an immediate check when it leaves its group. That leads us to the group's future checks.
    // Reading `fan_in` rules out an index-only scan of the whole primary key.
    let left = find(
        "group_checks",
        "group_key",
        &format!("{of_queue} AND num_nonnulls(fan_in, run_id) = 0 AND due_at <= {IMMEDIATELY}"),
        "due_at, id",
    );
    let checks = format!(
        "SELECT found.ctid FROM (SELECT DISTINCT group_key AS name FROM ({left}) AS checked) AS names CROSS JOIN LATERAL (
            SELECT ctid FROM {schema}.group_checks WHERE queue = $queue AND group_key = name OFFSET 0
        ) AS found"
    );
    let bookmarks = find("bookmarks", "ctid", "queue = $queue", "group_key");
    let timers = find(
        "rated_groups",
        "ctid",
        &format!("{of_queue} AND next_claim_us <= {SAME_NOW} * 1000000::numeric"),
        "next_claim_us",
    );
    let delete = |table: &str, rows: &str| {
        format!(
            "DELETE FROM {schema}.{table} WHERE ctid = ANY ((SELECT {rows} FROM locked)::tid[])"
        )
    };
    format!(
        "WITH {READ_NOW}, found AS MATERIALIZED (SELECT ARRAY({checks}) AS checks, ARRAY({bookmarks}) AS marks, ARRAY({timers}) AS timers),
        locked AS MATERIALIZED (SELECT * FROM found WHERE CASE WHEN cardinality(checks || marks || timers) > 0 THEN {try_lock} END),
        no_checks AS ({}), no_marks AS ({}), no_timers AS ({})
        SELECT true FROM locked WHERE cardinality(checks || marks || timers) >= {MAX_ROWS}",
        delete("group_checks", "checks"),
        delete("bookmarks", "marks"),
        delete("rated_groups", "timers"),
    )
}

impl Postgres {
    /// Runs bounded statements for as long as they make progress. Call this after a sweep's last step,
    /// because a step can insert checks, and processing those would always look like progress.
    pub(super) async fn clear_leftovers(&self, queue: &str) -> Result<()> {
        let (inner, statements) = (self.inner(), &self.sql().leftovers);
        let arguments = || arguments![inner.arguments(); queue];
        let mut backlog = self.measure_checks(queue).await?;
        // Start with a full pass, because one new or blocked check can hide the progress of a partial one.
        let mut calls = 1 + (backlog.workflows + backlog.fan_ins) / CHECKS_PER_CALL;
        while backlog != Backlog::default() {
            for _ in 0..calls {
                self.run_waking(
                    Scope::AutoCommit,
                    &statements.follow_checks,
                    &[queue],
                    arguments,
                )
                .await?;
            }
            let left = self.measure_checks(queue).await?;
            if left >= backlog {
                break;
            }
            // Measuring reads the whole backlog, so we do it less and less often.
            (backlog, calls) = (left, (2 * calls).min(MAX_CALLS));
        }
        let forget_groups = if __claims_clean_up(self, queue).await? {
            &statements.forget_first_groups
        } else {
            &statements.forget_groups
        };
        while inner
            .returns_row(Scope::AutoCommit, forget_groups, arguments)
            .await?
        {}
        Ok(())
    }

    async fn measure_checks(&self, queue: &str) -> Result<Backlog> {
        let read = |row: &PgRow| {
            Ok(Backlog {
                workflows: get(row, "workflows")?,
                fan_ins: get(row, "fan_ins")?,
                result_span: get(row, "result_span")?,
            })
        };
        let measure = &self.sql().leftovers.measure;
        let rows = self
            .inner()
            .read(Scope::AutoCommit, measure, || arguments![queue], read);
        Ok(rows.await?.pop().unwrap_or_default())
    }
}
