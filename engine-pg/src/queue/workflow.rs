//! Statements for workflows, which the schema and the engine traits call *runs*.
//!
//! Most of the logic is in `schema/functions/workflows.sql`. See `docs/decisions/workflows.md`.

pub(super) mod control;
pub(super) mod saga;
pub(crate) mod suspensions;

use alkstore::engine::{
    ClaimId, EXPORT_PAGE_BYTES, NewSignal, NewStep, Results, RunPage, SavedStep,
};
use alkstore::{Result, Signal, Step, StepKind};
use sqlx::postgres::PgRow;

use super::lease::{ORDINAL, add_claims, given, held};
use super::policy::QueueKind;
use super::row::lease_is_fresh;
use super::wake::waking;
use crate::Postgres;
use crate::sql::{NOW, SAME_NOW, changed, get, set_lock_timeout_per_row, within_bytes};
use crate::stamp::{claim_count, is_own_claim};
use crate::statement::{Arguments, Scope, Statement, arguments};

const STEP_PARAMETERS: &str =
    "clock_offset, queue, id, claims, number, name, kind, value, timeout_s, fan_in, changes_job";

#[derive(Debug)]
pub(super) struct Workflows {
    begin: Statement,
    save: Statement,
    save_failed_try: Statement,
    save_join_result: Statement,
    save_all: Statement,
    suspend: Statement,
    signal: Statement,
    signal_live_or_dead: Statement,
    requeue: Statement,
    steps: Statement,
    signals: Statement,
    control: control::Control,
    sagas: saga::Sagas,
    suspensions: suspensions::Suspensions,
}

impl Workflows {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let count = claim_count(schema, "$id", "$claims");
        let page = |operation, table, columns: &str| {
            let rows = format!(
                "SELECT {columns} FROM {schema}.{table} WHERE (run_id, number) > ($after_run_id, $after_number) AND run_id <= $last_run_id ORDER BY run_id, number LIMIT $limit"
            );
            let bytes = EXPORT_PAGE_BYTES.to_string();
            Statement::reading(
                operation,
                "after_run_id, after_number, last_run_id, limit",
                within_bytes(&rows, "run_id, number", "octet_length(value)", &bytes),
            )
        };
        // A signal waits if an open transaction has cancelled its job.
        let now = format!("CASE WHEN {} THEN {NOW} END", set_lock_timeout_per_row());
        let signal_live_or_dead = format!(
            "SELECT {} FROM {schema}.signal_live_or_dead({now}, $queue, $id, $name, $value, $in_tx) AS done WHERE done",
            waking(channel, "true")
        );
        let waking = waking(channel, "true");
        let suspend = format!(
            "SELECT {waking} FROM {schema}.suspend_run({NOW}, $queue, $id, {count}, $number) AS done WHERE done"
        );
        let signal = format!(
            "SELECT {waking} FROM {schema}.send_signal({now}, $queue, $id, $name, $value) AS done WHERE done"
        );
        let requeue = format!(
            "WITH address AS (
                INSERT INTO {schema}.requeued_runs VALUES ($run_id, $job) ON CONFLICT (id) DO UPDATE SET job = excluded.job
            ), waits AS (
                UPDATE {schema}.steps SET suspended_by = NULL WHERE run_id = $run_id AND suspended_by IS NOT NULL
            )
            UPDATE {schema}.jobs SET run_id = $run_id, has_begun = true WHERE id = $job"
        );
        let step_columns = format!("*, {} AS suspended_at", suspensions::suspended_at(schema));
        // Calling `record_failed_try` in an argument guarantees that it runs first.
        let save_failed_try = format!(
            "SELECT * FROM {schema}.save_step({NOW}, $queue, $id,
                CASE WHEN {schema}.record_failed_try({NOW}, $queue, $id, {count}, $number, $value, $error) THEN {count} END, $number, $name, $kind, $value, $timeout_s, $fan_in, $changes_job)"
        );
        let save_join_result = format!(
            "SELECT * FROM {schema}.save_step({NOW}, $queue, $id, {count}, $number, $name, $kind, CASE WHEN $claims >= 0 OR {} THEN $value END, $timeout_s, $fan_in, $changes_job)",
            is_own_claim(schema, "$claims")
        );
        Self {
            begin: Statement::new(
                "starting a workflow", "clock_offset, queue, id, claims",
                format!(
                    "SELECT true FROM {schema}.hold_run({NOW}, $queue, $id, {count}) AS id WHERE id IS NOT NULL"
                ),
            ),
            save: Statement::new(
                "saving a step", STEP_PARAMETERS,
                format!(
                    "SELECT * FROM {schema}.save_step({NOW}, $queue, $id, {count}, $number, $name, $kind, $value, $timeout_s, $fan_in, $changes_job)"
                ),
            ).outliving_pool(),
            save_failed_try: Statement::new("saving a step", &format!("{STEP_PARAMETERS}, error"), save_failed_try).outliving_pool(),
            save_join_result: Statement::new("saving a step", STEP_PARAMETERS, save_join_result).outliving_pool(),
            save_all: save_all(schema).outliving_pool(),
            suspend: Statement::new("suspending a workflow", "clock_offset, queue, id, claims, number, wakes", suspend).allow_reserved().outliving_pool(),
            signal: Statement::waiting("sending a signal", "clock_offset, queue, id, name, value, wakes", signal),
            signal_live_or_dead: Statement::waiting("sending a signal", "clock_offset, queue, id, name, value, in_tx, wakes", signal_live_or_dead),
            requeue: Statement::new("enqueueing", "run_id, job", requeue),
            steps: page("reading steps", "steps", &step_columns),
            signals: page("reading signals", "signals", "*"),
            control: control::Control::new(schema, channel),
            sagas: saga::Sagas::new(schema, channel),
            suspensions: suspensions::Suspensions::new(schema),
        }
    }
}

/// Saves a batch of steps with `$numbers`, `$names` and `$values`, and returns the positions
/// of those saved. Jobs that are locked or halfway through their lease are skipped, and must go
/// through `save_step` individually.
fn save_all(schema: &str) -> Statement {
    let held = held();
    let is_fresh = lease_is_fresh(SAME_NOW);
    let given = given(schema);
    let text = format!(
        "WITH {given}, free AS MATERIALIZED (
            SELECT run_id, {ORDINAL} AS ordinal FROM {schema}.jobs
            WHERE {held} AND has_begun AND {is_fresh} FOR NO KEY UPDATE SKIP LOCKED
        ), saved AS (
            INSERT INTO {schema}.steps (run_id, number, ended_at, name, kind, value)
            SELECT run_id, ($numbers::bigint[])[ordinal], {SAME_NOW}, ($names::text[])[ordinal], 'step', ($values::bytea[])[ordinal] FROM free
            ON CONFLICT DO NOTHING
        )
        SELECT ordinal FROM free"
    );
    Statement::new(
        "saving a step",
        "clock_offset, ids, queues, claim_counts, numbers, names, values",
        text,
    )
}

impl Postgres {
    fn claim_arguments(&self, claim: &ClaimId<'_>) -> Arguments {
        arguments![self.inner().arguments(); queue = claim.queue, id = claim.id, claims = claim.claims]
    }

    pub(super) async fn begin_workflow(&self, claim: &ClaimId<'_>) -> Result<bool> {
        let begin = &self.sql().workflows.begin;
        let arguments = || self.claim_arguments(claim);
        self.inner()
            .returns_row(Scope::AutoCommit, begin, arguments)
            .await
    }

    pub(super) async fn store_step(
        &self,
        scope: Scope<'_>,
        step: &NewStep<'_>,
    ) -> Result<SavedStep> {
        let is_of_saga = matches!(step.kind, StepKind::Compensation | StepKind::Pivot);
        // Outside a transaction, a join's result may have been read from a server that has since been replaced.
        let may_be_lost = step.kind == StepKind::Join
            && step.value.is_some()
            && matches!(scope, Scope::AutoCommit);
        let save = match step.error {
            _ if may_be_lost => &self.sql().workflows.save_join_result,
            _ if is_of_saga => &self.sql().workflows.sagas.save,
            Some(_) => &self.sql().workflows.save_failed_try,
            None => &self.sql().workflows.save,
        };
        let arguments = || {
            let common = arguments![self.claim_arguments(&step.claim);
                number = step.number, name = step.name, kind = step.kind.name(),
                value = step.value];
            if is_of_saga {
                return common.add("headers", step.headers);
            }
            let common = arguments![common; timeout_s = step.timeout_s, fan_in = step.fan_in, changes_job = step.changes_job];
            match step.error {
                Some(error) if !may_be_lost => common.add("error", error),
                _ => common,
            }
        };
        let read = |row: &PgRow| {
            Ok(match &*get::<String>(row, "state")? {
                "ended" => SavedStep::Ended(get(row, "result")?),
                "joined" => SavedStep::Joined,
                "cancel" => SavedStep::CancelRequested,
                "waits" => SavedStep::Waits(get(row, "until")?),
                _ => SavedStep::ClaimLost,
            })
        };
        let mut saved = self.inner().read(scope, save, arguments, read).await?;
        Ok(saved.pop().unwrap_or(SavedStep::ClaimLost))
    }

    pub(crate) async fn store_steps(&self, steps: &[NewStep<'_>]) -> Result<Results<bool>> {
        let inner = self.inner();
        let save = &self.sql().workflows.save_all;
        let arguments = || {
            add_claims(inner.arguments(), steps, |step| &step.claim)
                .add_column("numbers", steps, |step| step.number)
                .add_column("names", steps, |step| step.name)
                .add_column("values", steps, |step| step.value)
        };
        let rows = inner.run(Scope::AutoCommit, save, arguments).await?;
        changed(&rows, steps.len())
    }

    pub(super) async fn suspend(&self, claim: &ClaimId<'_>, number: i64) -> Result<bool> {
        let suspend = &self.sql().workflows.suspend;
        let arguments = || self.claim_arguments(claim).add("number", number);
        let rows = self
            .run_waking(Scope::AutoCommit, suspend, &[claim.queue], arguments)
            .await?;
        Ok(!rows.is_empty())
    }

    pub(super) async fn store_signal(
        &self,
        scope: Scope<'_>,
        signal: &NewSignal<'_>,
    ) -> Result<bool> {
        // The signal's check will gate the queue. Remembering that saves our next claim a round
        // trip.
        self.inner()
            .features
            .known_queues
            .note(signal.queue, QueueKind::Gated);
        let arguments = || {
            arguments![self.inner().arguments();
            queue = signal.queue, id = signal.id, name = signal.name, value = signal.value]
        };
        let workflows = &self.sql().workflows;
        let queues = &[signal.queue];
        let rows = if signal.reaches_dead {
            let in_tx = matches!(scope, Scope::InTx(_));
            let arguments = || arguments().add("in_tx", in_tx);
            self.run_waking(scope, &workflows.signal_live_or_dead, queues, arguments)
                .await?
        } else {
            self.run_waking(scope, &workflows.signal, queues, arguments)
                .await?
        };
        Ok(!rows.is_empty())
    }

    pub(super) async fn requeue_workflow(
        &self,
        scope: Scope<'_>,
        run_id: i64,
        job: i64,
    ) -> Result<()> {
        let requeue = &self.sql().workflows.requeue;
        let arguments = || arguments![run_id, job];
        self.inner().run(scope, requeue, arguments).await.map(drop)
    }

    pub(super) async fn read_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        self.inner()
            .read(
                Scope::AutoCommit,
                &self.sql().workflows.steps,
                || page_arguments(page),
                step,
            )
            .await
    }

    pub(super) async fn read_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        let read = |row: &PgRow| {
            let mut signal = Signal::default();
            signal.run_id = get(row, "run_id")?;
            signal.number = get(row, "number")?;
            signal.queue = get(row, "queue")?;
            signal.name = get(row, "name")?;
            signal.sent_at = get(row, "sent_at")?;
            signal.value = get(row, "value")?;
            Ok(signal)
        };
        self.inner()
            .read(
                Scope::AutoCommit,
                &self.sql().workflows.signals,
                || page_arguments(page),
                read,
            )
            .await
    }
}

fn step(row: &PgRow) -> Result<Step> {
    let mut step = Step::default();
    step.run_id = get(row, "run_id")?;
    step.number = get(row, "number")?;
    step.name = get(row, "name")?;
    step.value = get(row, "value")?;
    step.kind = StepKind::named(&get::<String>(row, "kind")?);
    step.deadline = get(row, "deadline")?;
    step.ended_at = get(row, "ended_at")?;
    step.fan_in = get(row, "fan_in")?;
    step.suspended_by = get(row, "suspended_by")?;
    step.suspended_at = get(row, "suspended_at")?;
    Ok(step)
}

fn page_arguments(page: RunPage) -> Arguments {
    arguments![
        after_run_id = page.after.0,
        after_number = page.after.1,
        last_run_id = page.last_run_id,
        limit = page.limit
    ]
}
