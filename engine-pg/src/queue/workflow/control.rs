//! Statements that find, cancel and continue workflows.

use alkstore::engine::{CancelTarget, ClaimId, RequeuedJob, RunAddress, RunEnd, RunIds};
use alkstore::{CancelOutcome, Result};
use sqlx::postgres::PgRow;

use super::saga::latest_kept;
use crate::Postgres;
use crate::queue::end::{End, end, keep_cancelled};
use crate::queue::errors;
use crate::queue::lease::SETTLING;
use crate::queue::policy::QueueKind;
use crate::queue::row::REPLACEABLE;
use crate::queue::wake::waking;
use crate::sql::{NOW, READ_NOW, SAME_NOW, count, get};
use crate::stamp::{claim_count, claim_count_after_children};
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};

const REQUESTING: &str = "requesting a cancellation";

#[derive(Debug)]
pub(super) struct Control {
    find_by_id: Statement,
    find_by_key: Statement,
    record_requeues: Statement,
    request_cancel: Statement,
    cancel_unstarted_members: Statement,
    request_cancel_of_members: Statement,
    end_cancelled: Statement,
    continue_run: Statement,
    count_signals: Statement,
}

impl Control {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let count = claim_count(schema, "$id", "$claims");
        let waking = waking(channel, "true");
        let find = |parameters, call: &str, condition: &str| {
            let text = format!("SELECT workflow_id, job_id FROM {schema}.{call} WHERE {condition}");
            Statement::reading("finding a workflow", parameters, text)
        };
        let latest_done = latest_kept(schema, "AND is_cancelled IS NOT TRUE");
        let end_claim = |parameters, text| {
            Statement::new(SETTLING, parameters, text)
                .allow_reserved()
                .outliving_pool()
        };
        let end_cancelled = format!(
            "SELECT {waking} FROM {schema}.cancel_claim({NOW}, $queue, $id, {count}) AS done WHERE done"
        );
        let count = claim_count_after_children(schema, "true");
        let continue_run = format!(
            "SELECT {schema}.continue_run({NOW}, workflow_id, $id, $payload, $headers) IS NULL, {waking}
            FROM {schema}.hold_run({NOW}, $queue, $id, {count}) AS workflow_id WHERE workflow_id IS NOT NULL"
        );
        let request_cancel = format!(
            "SELECT outcome, {waking} FROM {schema}.request_cancel({NOW}, $queue, $id, $in_tx) AS outcome WHERE outcome IS NOT NULL"
        );
        let request_cancel_of_members = format!(
            "SELECT count({schema}.store_cancel_request({NOW}, queue, coalesce(run_id, id))), {waking}
            FROM {schema}.jobs WHERE member_of = $fan_in"
        );
        let count_signals = format!(
            "SELECT (SELECT count(*) FROM {schema}.signals WHERE run_id = id AND number > 0) AS signals
            FROM unnest($run_ids::bigint[]) WITH ORDINALITY AS given (id, ordinal) ORDER BY ordinal"
        );
        Self {
            find_by_id: find(
                "clock_offset, queue, id",
                &format!("find_run({NOW}, $queue, $id)"),
                "workflow_id IS NOT NULL",
            )
            .with_any_planner(),
            find_by_key: find(
                "clock_offset, queue, key",
                "find_run_by_key($queue, $key)",
                &format!("job_id > coalesce(({latest_done}), 0)"),
            )
            .replanned(),
            record_requeues: record_requeues(schema),
            request_cancel: Statement::new(
                REQUESTING,
                "clock_offset, queue, id, in_tx, wakes",
                request_cancel,
            ),
            cancel_unstarted_members: cancel_unstarted_members(schema),
            request_cancel_of_members: Statement::new(
                REQUESTING,
                "clock_offset, fan_in, wakes",
                request_cancel_of_members,
            )
            .replanned(),
            end_cancelled: end_claim("clock_offset, queue, id, claims, wakes", end_cancelled),
            continue_run: end_claim(
                "clock_offset, queue, id, claims, payload, headers, wakes",
                continue_run,
            ),
            count_signals: Statement::reading("counting signals", "run_ids", count_signals)
                .allow_reserved()
                .outliving_pool(),
        }
    }
}

/// For a row of `steps`, the time of the pending cancellation request that ends this wait, or null.
///
/// The `CASE` ensures that the workflow's other steps are only read if it has a request.
pub(in crate::queue) fn cancel_requested_at(schema: &str) -> String {
    format!(
        "(SELECT CASE WHEN (steps.kind <> 'retry' OR substr(steps.value, 2, 21) = '\"is_cancellable\":true') AND (
                SELECT true FROM {schema}.steps AS other WHERE other.run_id = request.run_id AND other.kind IN ('cancelled', 'pivot') LIMIT 1
            ) IS NULL THEN sent_at END
            FROM {schema}.signals AS request WHERE request.run_id = steps.run_id AND request.number < 0
            ORDER BY request.number DESC LIMIT 1)"
    )
}

/// Matches rows of `jobs` without unconsumed signals.
pub(in crate::queue) fn has_no_signals(schema: &str) -> String {
    format!(
        "(SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL"
    )
}

/// Gives the jobs `$ids` the workflow ids `$run_ids`, where `$are_plain` says that they are plain. `$histories` maps job ids
/// to error histories. The `jsonb` maps avoid a join, which the planner might run by comparing every
/// job with every id.
fn record_requeues(schema: &str) -> Statement {
    let text = format!(
        "WITH recorded AS (
            INSERT INTO {schema}.requeued_runs (id, job, plain_job)
            SELECT id, job, job FROM unnest($run_ids::bigint[], $ids::bigint[], $are_plain::boolean[]) AS given (id, job, is_plain) WHERE is_plain
            ON CONFLICT (id) DO UPDATE SET job = excluded.job, plain_job = excluded.job RETURNING id, job
        )
        UPDATE {schema}.jobs SET run_id = coalesce(((SELECT jsonb_object_agg(job, id) FROM recorded) -> id::text)::bigint, run_id),
            errors = (SELECT $histories::text::jsonb) -> id::text
        WHERE id = ANY ($ids)"
    );
    Statement::new("enqueueing", "run_ids, ids, are_plain, histories", text)
}

/// The bulk form of the SQL function `cancel_unstarted`, for the members of fan-in `$fan_in`. Unlike that
/// function, it keeps the lock on a member that it can't cancel because of a claim or an unseen signal.
fn cancel_unstarted_members(schema: &str) -> Statement {
    let which = format!(
        "WHERE id = ANY ((SELECT {schema}.close_unsignalled(ARRAY(
            SELECT id FROM {schema}.jobs WHERE member_of = $fan_in AND {REPLACEABLE} AND (expires_at <= {SAME_NOW}) IS NOT TRUE
                AND {} FOR UPDATE SKIP LOCKED
        ), NULL))::bigint[])",
        has_no_signals(schema)
    );
    let end = end(schema, &which, End::Cancelled);
    let keep = keep_cancelled(schema, SAME_NOW);
    Statement::new(
        REQUESTING,
        "clock_offset, fan_in",
        format!("WITH {READ_NOW}, {end} {keep}"),
    )
    .replanned()
}

impl Postgres {
    fn control(&self) -> &Control {
        &self.sql().workflows.control
    }

    pub(in crate::queue) async fn find_workflow(
        &self,
        scope: Scope<'_>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> Result<Option<RunIds>> {
        let find = match address {
            RunAddress::Id(_) => &self.control().find_by_id,
            RunAddress::Key(_) => &self.control().find_by_key,
        };
        let arguments = || match address {
            RunAddress::Id(id) => arguments![self.inner().arguments(); queue, id],
            RunAddress::Key(key) => arguments![self.inner().arguments(); queue, key],
        };
        let read = |row: &PgRow| {
            Ok(RunIds {
                run_id: get(row, "workflow_id")?,
                job: get(row, "job_id")?,
            })
        };
        Ok(self.inner().read(scope, find, arguments, read).await?.pop())
    }

    pub(in crate::queue) async fn store_requeues(
        &self,
        scope: Scope<'_>,
        jobs: &[RequeuedJob<'_>],
    ) -> Result<()> {
        if jobs.is_empty() {
            return Ok(());
        }
        let record = &self.control().record_requeues;
        let histories = errors::encode_by_job(jobs);
        let arguments = || {
            Arguments::default()
                .add_column("run_ids", jobs, |ids| ids.run_id)
                .add_column("ids", jobs, |ids| ids.job)
                .add_column("are_plain", jobs, |ids| ids.is_plain)
                .add("histories", &*histories)
        };
        self.inner().run(scope, record, arguments).await.map(drop)
    }

    pub(in crate::queue) async fn cancel_gracefully(
        &self,
        mut scope: Scope<'_>,
        target: CancelTarget<'_>,
    ) -> Result<CancelOutcome> {
        let inner = self.inner();
        let control = self.control();
        match target {
            CancelTarget::Run { queue, id } => {
                let in_tx = matches!(scope, Scope::InTx(_));
                let arguments = || arguments![inner.arguments(); queue, id, in_tx];
                let rows = self
                    .run_waking(scope, &control.request_cancel, &[queue], arguments)
                    .await?;
                let Some(row) = rows.first() else {
                    return Ok(CancelOutcome::NotFound);
                };
                let outcome = match &*get::<String>(row, "outcome")? {
                    "cancelled" => return Ok(CancelOutcome::Cancelled),
                    "dead" => CancelOutcome::Dead,
                    _ => CancelOutcome::Requested,
                };
                // As with a signal, the request's check gates the queue.
                inner.features.known_queues.note(queue, QueueKind::Gated);
                Ok(outcome)
            }
            CancelTarget::Members { queue, fan_in } => {
                let arguments = || arguments![inner.arguments(); fan_in];
                inner
                    .run(
                        reborrow(&mut scope),
                        &control.cancel_unstarted_members,
                        arguments,
                    )
                    .await?;
                // This wakes the queue even if no members are left.
                self.run_waking(
                    scope,
                    &control.request_cancel_of_members,
                    &[queue],
                    arguments,
                )
                .await?;
                Ok(CancelOutcome::Requested)
            }
        }
    }

    pub(in crate::queue) async fn end_workflow(
        &self,
        claim: &ClaimId<'_>,
        end: RunEnd<'_>,
    ) -> Result<bool> {
        let statement = match end {
            RunEnd::Cancelled => &self.control().end_cancelled,
            RunEnd::Continue { .. } => &self.control().continue_run,
        };
        let arguments = || match end {
            RunEnd::Cancelled => self.claim_arguments(claim),
            RunEnd::Continue { payload, headers } => {
                arguments![self.claim_arguments(claim); payload, headers]
            }
        };
        let rows = self
            .run_waking(Scope::AutoCommit, statement, &[claim.queue], arguments)
            .await?;
        Ok(!rows.is_empty())
    }

    pub(in crate::queue) async fn read_signal_counts(
        &self,
        scope: Scope<'_>,
        run_ids: &[i64],
    ) -> Result<Vec<u64>> {
        let statement = &self.control().count_signals;
        let read = |row: &PgRow| count(row, "signals");
        self.inner()
            .read(scope, statement, || arguments![run_ids], read)
            .await
    }
}
