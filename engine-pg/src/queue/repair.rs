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
        let waking = waking(channel, "outcome = 'ready'");
        let run_now = format!(
            "SELECT outcome, {waking} FROM {schema}.run_job_now({NOW}, $queue, $id) AS outcome"
        );
        let forget_steps = format!(
            "SELECT FROM {schema}.forget_steps({NOW}, $queue, $run_id, $from, $returns_signals)"
        );
        let live_members = format!(
            "SELECT id FROM {schema}.jobs WHERE member_of = $fan_in ORDER BY id + 0 LIMIT $limit"
        );
        let queue_of = format!("SELECT {schema}.find_queue_of({NOW}, $id) AS queue");
        Self {
            run_now: Statement::new("running a job now", "clock_offset, queue, id, wakes", run_now),
            run_unchanged_now: run_unchanged_now(schema, channel),
            cancel_unchanged: cancel_unchanged(schema, channel),
            forget_steps: Statement::new("restarting a workflow", "clock_offset, queue, run_id, from, returns_signals", forget_steps),
            discard_signals: Statement::new(
                "restarting a workflow", "run_id, discarded_signals",
                format!("DELETE FROM {schema}.signals WHERE run_id = $run_id AND number = ANY ($discarded_signals)"),
            )
            .replanned(),
            live_members: Statement::reading("listing jobs", "fan_in, limit", live_members),
            queue_of: Statement::reading("finding a job", "clock_offset, id", queue_of),
        }
    }
}

/// Ends the delays of the jobs `$ids` in `$queue` that still have the claim counts `$claim_counts`.
fn run_unchanged_now(schema: &str, channel: &str) -> Statement {
    let waking = waking(channel, "outcome = 'ready'");
    let text = format!(
        "WITH locked AS MATERIALIZED (
            SELECT id FROM unnest($ids::bigint[], $claim_counts::bigint[]) AS listed (job, claims) CROSS JOIN LATERAL (
                SELECT id FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM $queue AND attempts + released = claims
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS unchanged
        )
        SELECT id, {waking} FROM locked, {schema}.run_job_now({NOW}, $queue, id) AS outcome WHERE outcome = 'ready'"
    );
    Statement::new(
        "running jobs now",
        "clock_offset, queue, ids, claim_counts, wakes",
        text,
    )
}

/// Cancels the jobs `$ids` in `$queue` that still have the claim counts `$claim_counts`. Unique jobs must also
/// still have `$payloads` and `$groups`.
///
/// Finishing a unique job writes its key's row, so we lock that row too and skip the job if we can't.
fn cancel_unchanged(schema: &str, channel: &str) -> Statement {
    let key =
        format!("SELECT true FROM {schema}.unique_keys WHERE queue = $queue AND key = unique_key");
    let end = end(
        schema,
        "WHERE id = ANY (ARRAY(SELECT id FROM chosen))",
        End::Cancelled,
    );
    let waking = waking(channel, WAKES);
    let text = format!(
        "WITH {READ_NOW}, locked AS MATERIALIZED (
            SELECT id, unique_key
            FROM unnest($ids::bigint[], $claim_counts::bigint[], $payloads::bytea[], $groups::text[]) AS listed (job, claims, listed_payload, listed_group)
            CROSS JOIN LATERAL (
                SELECT id, unique_key FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM $queue AND attempts + released = claims AND {OWES_NOTHING}
                    AND (unique_key IS NULL OR payload = listed_payload AND group_key IS NOT DISTINCT FROM listed_group)
                FOR UPDATE SKIP LOCKED
            ) AS unchanged
        ), chosen AS (
            SELECT id FROM locked WHERE unique_key IS NULL OR coalesce(({key} FOR UPDATE SKIP LOCKED), ({key}) IS NULL)
        ), {end}
        SELECT id, {waking} FROM ended"
    );
    Statement::new(
        "cancelling jobs",
        "clock_offset, queue, ids, claim_counts, payloads, groups, wakes",
        text,
    )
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
                .add_column("ids", jobs, |job| job.id)
                .add_column("claim_counts", jobs, |job| job.claims)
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
                .add_column("ids", jobs, |job| job.id)
                .add_column("claim_counts", jobs, |job| job.claims)
                .add_column("payloads", jobs, |job| {
                    job.unique_key.as_ref().map(|_| &*job.payload)
                })
                .add_column("groups", jobs, |job| job.group.as_deref())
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
            let arguments = || {
                arguments![
                    run_id = steps.run_id,
                    discarded_signals = steps.discarded_signals
                ]
            };
            inner.run(reborrow(&mut scope), discard, arguments).await?;
        }
        let forget = &self.sql().repairs.forget_steps;
        let arguments = || {
            arguments![inner.arguments();
            queue = steps.queue, run_id = steps.run_id, from = steps.from,
            returns_signals = steps.returns_signals]
        };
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
            .run(AutoCommit, find, || arguments![inner.arguments(); id])
            .await?;
        rows.first().map_or(Ok(None), |row| get(row, "queue"))
    }
}
