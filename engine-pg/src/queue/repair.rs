//! An operator's repairs: running a job now, cancelling in bulk and restarting a workflow.
//!
//! See `run_job_now` and `forget_steps` in `schema/functions/repairs.sql`.

use alkstore::engine::Scope::AutoCommit;
use alkstore::engine::{ForgetSteps, RunNowOutcome};
use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use super::end::{End, WAKES, end};
use super::wake::waking;
use super::workflow::saga::OWES_NOTHING;
use crate::Postgres;
use crate::sql::{NOW, READ_NOW, get};
use crate::statement::{Scope, Statement, arguments, reborrow};

#[derive(Debug)]
pub(super) struct Repairs {
    run_now: Statement,
    run_unchanged_now: Statement,
    cancel_unchanged: Statement,
    forget_steps: Statement,
    discard_signals: Statement,
    live_members: Statement,
    queue_of: Statement,
}

impl Repairs {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let waking = waking(channel, "outcome = 'ready'", 4);
        let run_now =
            format!("SELECT outcome, {waking} FROM {schema}.run_job_now({NOW}, $2, $3) AS outcome");
        let forget_steps = format!("SELECT FROM {schema}.forget_steps({NOW}, $2, $3, $4, $5)");
        let live_members =
            format!("SELECT id FROM {schema}.jobs WHERE member_of = $1 ORDER BY id + 0 LIMIT $2");
        let queue_of = format!("SELECT {schema}.find_queue_of({NOW}, $2) AS queue");
        Self {
            run_now: Statement::new("running a job now", run_now),
            run_unchanged_now: run_unchanged_now(schema, channel),
            cancel_unchanged: cancel_unchanged(schema, channel),
            forget_steps: Statement::new("restarting a workflow", forget_steps),
            discard_signals: Statement::new(
                "restarting a workflow",
                format!("DELETE FROM {schema}.signals WHERE run_id = $1 AND number = ANY ($2)"),
            )
            .replanned(),
            live_members: Statement::reading("listing jobs", live_members),
            queue_of: Statement::reading("finding a job", queue_of),
        }
    }
}

/// Ends the delays of the jobs `$3` in queue `$2` that still have the claim counts `$4`.
fn run_unchanged_now(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "outcome = 'ready'", 5);
    let text = format!(
        "WITH locked AS MATERIALIZED (
            SELECT id FROM unnest($3::bigint[], $4::bigint[]) AS listed (job, claims) CROSS JOIN LATERAL (
                SELECT id FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM $2 AND attempts + released = claims
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS unchanged
        )
        SELECT id, {waking} FROM locked, {schema}.run_job_now({NOW}, $2, id) AS outcome WHERE outcome = 'ready'"
    );
    Statement::new("running jobs now", text)
}

/// Cancels the jobs `$3` in queue `$2` that still have the claim counts `$4`. Unique jobs must also
/// still have the payloads `$5` and groups `$6`.
///
/// Finishing a unique job writes its key's row, so we lock that row too and skip the job if we can't.
fn cancel_unchanged(schema: &str, channel: &str) -> Statement {
    let key =
        format!("SELECT true FROM {schema}.unique_keys WHERE queue = $2 AND key = unique_key");
    let end = end(
        schema,
        "WHERE id = ANY (ARRAY(SELECT id FROM chosen))",
        End::Cancelled,
    );
    let waking = waking(channel, WAKES, 7);
    let text = format!(
        "WITH {READ_NOW}, locked AS MATERIALIZED (
            SELECT id, unique_key
            FROM unnest($3::bigint[], $4::bigint[], $5::bytea[], $6::text[]) AS listed (job, claims, listed_payload, listed_group)
            CROSS JOIN LATERAL (
                SELECT id, unique_key FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM $2 AND attempts + released = claims AND {OWES_NOTHING}
                    AND (unique_key IS NULL OR payload = listed_payload AND group_key IS NOT DISTINCT FROM listed_group)
                FOR UPDATE SKIP LOCKED
            ) AS unchanged
        ), chosen AS (
            SELECT id FROM locked WHERE unique_key IS NULL OR coalesce(({key} FOR UPDATE SKIP LOCKED), ({key}) IS NULL)
        ), {end}
        SELECT id, {waking} FROM ended"
    );
    Statement::new("cancelling jobs", text)
}

impl Postgres {
    pub(crate) async fn end_delay(&self, queue: &str, id: i64) -> Result<RunNowOutcome> {
        let run_now = &self.sql().repairs.run_now;
        let arguments = || arguments![self.inner().arguments(); queue, id];
        let rows = self
            .run_waking(AutoCommit, run_now, &[queue], arguments)
            .await?;
        let outcome = rows.first().map(|row| get::<String>(row, "outcome"));
        Ok(match outcome.transpose()?.as_deref() {
            Some("ready") => RunNowOutcome::Ready,
            Some("not delayed") => RunNowOutcome::NotDelayed,
            Some("waiting") => RunNowOutcome::Waiting,
            _ => RunNowOutcome::NotFound,
        })
    }

    pub(crate) async fn end_listed_delays(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        let run_now = &self.sql().repairs.run_unchanged_now;
        let arguments = || {
            arguments![self.inner().arguments(); queue]
                .add_column(jobs, |job| job.id)
                .add_column(jobs, |job| job.claims)
        };
        let rows = self
            .run_waking(AutoCommit, run_now, &[queue], arguments)
            .await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }

    pub(crate) async fn cancel_listed(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        let cancel = &self.sql().repairs.cancel_unchanged;
        let arguments = || {
            arguments![self.inner().arguments(); queue]
                .add_column(jobs, |job| job.id)
                .add_column(jobs, |job| job.claims)
                .add_column(jobs, |job| job.unique_key.as_ref().map(|_| &*job.payload))
                .add_column(jobs, |job| job.group.as_deref())
        };
        let rows = self
            .run_waking(AutoCommit, cancel, &[queue], arguments)
            .await?;
        rows.iter().map(|row| get(row, "id")).collect()
    }

    pub(crate) async fn delete_steps(
        &self,
        mut scope: Scope<'_>,
        steps: ForgetSteps<'_>,
    ) -> Result<()> {
        let inner = self.inner();
        if !steps.discarded_signals.is_empty() {
            let discard = &self.sql().repairs.discard_signals;
            let arguments = || arguments![steps.run_id, steps.discarded_signals];
            inner.run(reborrow(&mut scope), discard, arguments).await?;
        }
        let forget = &self.sql().repairs.forget_steps;
        let arguments = || arguments![inner.arguments(); steps.queue, steps.run_id, steps.from, steps.returns_signals];
        inner.run(scope, forget, arguments).await.map(drop)
    }

    pub(crate) async fn read_live_members(&self, fan_in: i64, limit: i64) -> Result<Vec<i64>> {
        let members = &self.sql().repairs.live_members;
        let arguments = || arguments![fan_in, limit];
        let read = |row: &PgRow| get(row, "id");
        self.inner()
            .read(AutoCommit, members, arguments, read)
            .await
    }

    pub(crate) async fn read_queue_of(&self, id: i64) -> Result<Option<String>> {
        let inner = self.inner();
        let find = &self.sql().repairs.queue_of;
        let rows = inner
            .run(AutoCommit, find, || inner.arguments().add(id))
            .await?;
        rows.first().map_or(Ok(None), |row| get(row, "queue"))
    }
}
