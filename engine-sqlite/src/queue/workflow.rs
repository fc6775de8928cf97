//! Durable workflows (*runs* in the code): steps, waits and signals.
//!
//! A workflow is an ordinary job with extra rows, which triggers delete once the job is gone from
//! all job tables. See `docs/decisions/workflows.md`.

pub(crate) mod control;
pub(super) mod saga;
pub(super) mod suspension;
pub(crate) mod waits;

use alkstore::engine::{
    ClaimId, EXPORT_PAGE_BYTES, NewSignal, NewStep, RequeuedJob, RunPage, SavedStep, TopicSet,
    outlined,
};
use alkstore::{Job, Signal, Step, StepKind};
use const_format::formatcp;

use super::errors::{self, with_error};
use super::lease::claim_values;
use super::row::CLAIM_IS_VALID;
use crate::columns::{Columns, position};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, Value, values, within_bytes};
use crate::scope::Scope;
use crate::topics::wake_queue;
use crate::write::Statements;
use suspension::wake;
use waits::SUSPENDED_AT;

const SET_STARTED: &str = "run_id = coalesce(run_id, id), has_begun = 1";
const BEGIN: &str =
    formatcp!("UPDATE __alkstore_jobs SET {SET_STARTED} WHERE {CLAIM_IS_VALID} AND id = ?4");
/// Gives a workflow a fresh set of attempts after it completes a step. The old attempts move to
/// `released`, because the sum of the two identifies the claim and must not change.
const RESET_ATTEMPTS: &str = formatcp!(
    "UPDATE __alkstore_jobs SET {SET_STARTED}, released = released + attempts - 1, attempts = 1, last_error = NULL WHERE id = ?1"
);

/// Saves a step if the claim is valid. Otherwise the subquery yields a null key and `OR IGNORE`
/// skips the row. An `INSERT … SELECT` would build a temporary table.
pub(super) const SAVE: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_steps
    VALUES ((SELECT ?5 FROM __alkstore_jobs WHERE {CLAIM_IS_VALID} AND id = ?4), ?6, ?7, ?8, ?9, ?10, ?11, NULL, ?12)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = coalesce(ended_at, ?10), suspended_by = NULL,
        value = CASE WHEN ended_at IS NULL THEN ?12 ELSE value END"
);
/// Like [`SAVE`], but can turn an unfinished step into another kind. Updating that `NOT NULL`
/// column makes SQLite keep a statement journal, which ordinary steps shouldn't pay for.
const SAVE_WITH_KIND: &str = formatcp!(
    "{SAVE},
        kind = CASE WHEN ended_at IS NULL AND ?12 IS NOT NULL THEN ?8 ELSE kind END,
        deadline = CASE kind WHEN 'retry' THEN ?9 ELSE deadline END"
);
/// Adds a failed try to the job's history, unless this repeats a save. Must run before the save.
const RECORD_FAILED_TRY: &str = formatcp!(
    "UPDATE __alkstore_jobs SET errors = {} WHERE {CLAIM_IS_VALID} AND id = ?4
        AND NOT EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = ?5 AND number = ?6 AND value = ?7)",
    with_error!("?8", "?9")
);
const DELETE_CANCEL_REQUESTS: &str =
    "DELETE FROM __alkstore_signals WHERE run_id = ?1 AND number < 0";

/// The number of the oldest signal that matches the wait in row `step`.
const FIRST_SIGNAL: &str = "(SELECT number FROM __alkstore_signals WHERE run_id = step.run_id AND name = step.name AND step.kind = 'signal'
    AND number > 0 ORDER BY number LIMIT 1)";
const IS_JOINED: &str = "step.kind = 'join' AND NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = step.fan_in)";
/// Whether a cancellation request should end the wait in row `step`. The `CASE` ensures that the
/// workflow's other steps are only read if there is a request.
const IS_CANCEL_PENDING: &str = formatcp!("CASE WHEN EXISTS (SELECT 1 FROM __alkstore_signals WHERE run_id = step.run_id AND number < 0)
    THEN (step.kind <> 'retry' OR substr(step.value, 1, 22) = {CANCELLABLE})
        AND NOT EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = step.run_id AND kind IN ('cancelled', 'pivot'))
    ELSE 0 END");
/// `{"is_cancellable":true` in UTF-8, whatever the database's encoding.
const CANCELLABLE: &str = "x'7b2269735f63616e63656c6c61626c65223a74727565'";

const WAIT: &str = formatcp!(
    "SELECT ended_at IS NOT NULL, value, deadline, {FIRST_SIGNAL}, {IS_JOINED}, {IS_CANCEL_PENDING}
    FROM __alkstore_steps AS step WHERE run_id = ?1 AND number = ?2"
);
const CONSUME_SIGNAL: &str =
    "DELETE FROM __alkstore_signals WHERE run_id = ?1 AND number = ?2 RETURNING value";
const RESOLVE_WAIT: &str =
    "UPDATE __alkstore_steps SET ended_at = ?3, value = ?4 WHERE run_id = ?1 AND number = ?2";

/// The current job id of workflow `?1`. This is `?1` itself unless the workflow was requeued.
pub(super) const JOB: &str =
    "coalesce((SELECT job FROM __alkstore_requeued_runs WHERE id = ?1), ?1)";

/// Makes a signal's recipient a workflow, so that its signals are deleted with it, and returns the
/// workflow's id. Skips a job that has expired at `?3`, unless that is null.
const MARK_RECIPIENT: &str = formatcp!(
    "UPDATE __alkstore_jobs SET run_id = coalesce(run_id, id)
    WHERE id = {JOB} AND +queue = ?2 AND coalesce(expires_at > ?3, 1) RETURNING run_id"
);
const MARK_DEAD_RECIPIENT: &str = formatcp!(
    "UPDATE __alkstore_dead_jobs SET run_id = coalesce(run_id, id), is_plain_requeue = is_plain_requeue OR run_id IS NULL
    WHERE id = {JOB} AND +queue = ?2 RETURNING run_id"
);
const SEND: &str = "INSERT INTO __alkstore_signals
    VALUES (?1, coalesce((SELECT max(number) FROM __alkstore_signals WHERE run_id = ?1 AND number > 0), 0) + 1, ?2, ?3, ?4, ?5)";
const COUNT_SIGNALS: &str =
    "SELECT count(*) FROM __alkstore_signals WHERE run_id = ?1 AND number > 0";

/// Unlinks a dead job from its workflow, so that deleting the job for a requeue keeps the steps.
pub(super) const DETACH: &str = "UPDATE __alkstore_dead_jobs SET run_id = NULL WHERE id = ?1";
const RECORD_REQUEUE: &str = "INSERT OR REPLACE INTO __alkstore_requeued_runs VALUES (?1, ?2)";
/// Gives live jobs their original ids and error histories. `?1` is a JSON array of triples: the
/// workflow id, the job id and the encoded history.
const RECORD_REQUEUES: [&str; 2] = [
    "INSERT OR REPLACE INTO __alkstore_requeued_runs SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(?1)",
    "UPDATE __alkstore_jobs AS job SET run_id = json_extract(value, '$[0]'), errors = json_extract(value, '$[2]')
    FROM json_each(?1) WHERE job.id = json_extract(value, '$[1]')",
];
/// Links workflow `?1` to live job `?2`. It isn't marked as begun if it is a plain requeue (`?3`),
/// or if it was never claimed and so has only signals.
const ATTACH_LIVE: &str = "UPDATE __alkstore_jobs
    SET run_id = ?1, has_begun = nullif(NOT ?3 AND (id <> ?1 OR attempts + released > 0), 0) WHERE id = ?2";
/// Links workflow `?1` to the dead, done or cancelled job `?2`, as if that had just finished.
const ATTACH_FINISHED: &str = "INSERT INTO __alkstore_leave_run VALUES (?1, ?2)";
const CLEAR_SUSPENSIONS: &str = "UPDATE __alkstore_steps SET suspended_by = NULL WHERE run_id = ?1 AND suspended_by IS NOT NULL";

const PAGE: &str =
    "WHERE (run_id, number) > (?1, ?2) AND run_id <= ?3 ORDER BY run_id, number LIMIT ?4";
const STEP_COLUMNS: &str =
    "run_id, number, name, kind, deadline, ended_at, fan_in, suspended_by, value";
const STEPS: &str = formatcp!(
    "SELECT {STEP_COLUMNS}, {SUSPENDED_AT} AS suspended_at FROM __alkstore_steps AS step {PAGE}"
);
const SIGNALS: &str =
    formatcp!("SELECT run_id, number, queue, name, sent_at, value FROM __alkstore_signals {PAGE}");
const IMPORT_STEP: &str =
    "INSERT OR REPLACE INTO __alkstore_steps VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";
const IMPORT_SIGNAL: &str =
    "INSERT OR REPLACE INTO __alkstore_signals VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
/// Runs the triggers that clean up after workflow `?1`'s job, unless that job is still live.
const CLEAN_UP: &str = formatcp!(
    "INSERT INTO __alkstore_leave_run SELECT ?1, {JOB} WHERE NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE id = {JOB})"
);

/// The frequently used statements, for the query plan test.
#[cfg(test)]
pub(super) const ALL: &[&str] = &[
    BEGIN,
    RESET_ATTEMPTS,
    SAVE,
    SAVE_WITH_KIND,
    RECORD_FAILED_TRY,
    RECORD_REQUEUES[1],
    WAIT,
    CONSUME_SIGNAL,
    RESOLVE_WAIT,
    DELETE_CANCEL_REQUESTS,
    COUNT_SIGNALS,
    MARK_DEAD_RECIPIENT,
    MARK_RECIPIENT,
    SEND,
    STEPS,
];

pub(super) async fn begin(
    conn: &mut Executor<'_>,
    time: Time,
    claim: &ClaimId<'_>,
) -> SqlResult<bool> {
    conn.update(BEGIN, &claim_values(claim, time)).await
}

/// Returns whether saving a step needs its own transaction. Inside an existing one it needs no
/// savepoint, because the store rolls the whole transaction back on error.
pub(super) fn statements(scope: &Scope<'_>, step: &NewStep<'_>) -> Statements {
    let is_single_insert = step.value.is_some() && !step.changes_job && !is_failure(step.kind);
    if matches!(scope, Scope::InTx(_)) || is_single_insert {
        Statements::One
    } else {
        Statements::Several
    }
}

/// Whether the step failed or was cancelled.
fn is_failure(kind: StepKind) -> bool {
    matches!(
        kind,
        StepKind::Retry | StepKind::Failed | StepKind::Cancelled
    )
}

pub(crate) async fn save(
    conn: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    step: &NewStep<'_>,
) -> SqlResult<SavedStep> {
    if matches!(step.kind, StepKind::Compensation | StepKind::Pivot) {
        return outlined(saga::save(conn, time, step)).await;
    }
    let [queue, claims, lease_time, id] = claim_values(&step.claim, time);
    if let Some(message) = step.error {
        outlined(record_failed_try(conn, time, step, message)).await?;
    }
    let deadline = step.timeout_s.map(|timeout| now.saturating_add(timeout));
    let is_complete = step.value.is_some() && step.kind != StepKind::Retry;
    let row = values![
        queue,
        claims,
        lease_time,
        id,
        step.run_id,
        step.number,
        step.name,
        step.kind.name(),
        deadline,
        is_complete.then_some(now),
        step.fan_in,
        step.value
    ];
    // `changes_job` is always set when a step succeeds after a failed try.
    let may_change_kind = step.changes_job || is_failure(step.kind);
    let statement = if may_change_kind {
        SAVE_WITH_KIND
    } else {
        SAVE
    };
    if !conn.update(statement, &row).await? {
        return Ok(SavedStep::ClaimLost);
    }
    if step.kind == StepKind::Cancelled {
        conn.execute(DELETE_CANCEL_REQUESTS, &values![step.run_id])
            .await?;
    }
    let saved = match step.value {
        Some(_) if is_complete => SavedStep::Ended(None),
        Some(_) => SavedStep::Waits(deadline.unwrap_or(now)),
        None => resolve_wait(conn, now, step).await?,
    };
    match saved {
        _ if !step.changes_job => {}
        SavedStep::Ended(_) => _ = conn.execute(RESET_ATTEMPTS, &[id]).await?,
        _ => _ = begin(conn, time, &step.claim).await?,
    }
    Ok(saved)
}

async fn record_failed_try(
    conn: &mut Executor<'_>,
    time: Time,
    step: &NewStep<'_>,
    message: &str,
) -> SqlResult<()> {
    let message = errors::truncate(message);
    let failure = values![step.run_id, step.number, step.value, time.now, message];
    let values = [&claim_values(&step.claim, time)[..], &failure].concat();
    conn.execute(RECORD_FAILED_TRY, &values).await.map(drop)
}

/// The stored state of a sleep, a wait for a signal, or a join.
#[derive(Default)]
struct Wait {
    is_resolved: bool,
    value: Option<Vec<u8>>,
    deadline: i64,
    /// The number of the oldest matching signal.
    signal: Option<i64>,
    /// Whether this is a join whose child jobs have all finished.
    is_joined: bool,
    is_cancel_pending: bool,
}

impl Wait {
    fn from_row(row: &Row<'_>) -> SqlResult<Self> {
        Ok(Self {
            is_resolved: row.get(0)?,
            value: row.get(1)?,
            deadline: row.get(2)?,
            signal: row.get(3)?,
            is_joined: row.get(4)?,
            is_cancel_pending: row.get(5)?,
        })
    }
}

/// Resolves a wait if its signal has arrived, its children have finished or its deadline has
/// passed.
async fn resolve_wait(
    conn: &mut Executor<'_>,
    now: i64,
    step: &NewStep<'_>,
) -> SqlResult<SavedStep> {
    let NewStep { run_id, number, .. } = *step;
    let wait = conn
        .row(WAIT, &values![run_id, number], Wait::from_row)
        .await?
        .unwrap_or_default();
    if wait.is_resolved {
        return Ok(SavedStep::Ended(wait.value));
    }
    if wait.is_cancel_pending {
        return Ok(SavedStep::CancelRequested);
    }
    let value: Option<Vec<u8>> = if let Some(signal) = wait.signal {
        conn.rows(CONSUME_SIGNAL, &values![run_id, signal], |row| row.get(0))
            .await?
            .pop()
    } else if !wait.is_joined && wait.deadline > now {
        return Ok(SavedStep::Waits(wait.deadline));
    } else if step.kind == StepKind::Join {
        return Ok(SavedStep::Joined);
    } else {
        None
    };
    conn.execute(
        RESOLVE_WAIT,
        &values![run_id, number, now, value.as_deref()],
    )
    .await?;
    Ok(SavedStep::Ended(value))
}

/// Prepares an unexpired live job for a signal, and returns its workflow id.
async fn mark_live_recipient(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    id: i64,
) -> SqlResult<Option<i64>> {
    conn.first(MARK_RECIPIENT, &values![id, queue, now]).await
}

/// Like [`mark_live_recipient`], but the job may also be expired or dead.
async fn mark_any_recipient(
    conn: &mut Executor<'_>,
    queue: &str,
    id: i64,
) -> SqlResult<Option<i64>> {
    match conn
        .first(MARK_RECIPIENT, &values![id, queue, Value::Null])
        .await?
    {
        None => conn.first(MARK_DEAD_RECIPIENT, &values![id, queue]).await,
        live => Ok(live),
    }
}

pub(super) async fn signal(
    conn: &mut Executor<'_>,
    now: i64,
    signal: &NewSignal<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let recipient = if signal.reaches_dead {
        mark_any_recipient(conn, signal.queue, signal.id).await?
    } else {
        mark_live_recipient(conn, now, signal.queue, signal.id).await?
    };
    let Some(run_id) = recipient else {
        return Ok(false);
    };
    conn.execute(
        SEND,
        &values![run_id, signal.queue, signal.name, now, signal.value],
    )
    .await?;
    control::protect_signals(conn, run_id).await?;
    if wake(conn, now, run_id).await? {
        wake_queue(conn, signal.queue, wakes).await?;
    }
    Ok(true)
}

pub(super) async fn count_signals(conn: &mut Executor<'_>, run_ids: &[i64]) -> SqlResult<Vec<u64>> {
    let mut counts = Vec::with_capacity(run_ids.len());
    for run_id in run_ids {
        let count = conn.first(COUNT_SIGNALS, &values![*run_id]).await?;
        counts.push(count.map_or(0, i64::unsigned_abs));
    }
    Ok(counts)
}

pub(super) async fn requeue(conn: &mut Executor<'_>, run_id: i64, job: i64) -> SqlResult<()> {
    conn.execute(CLEAR_SUSPENSIONS, &values![run_id]).await?;
    conn.execute(ATTACH_LIVE, &values![run_id, job, 0]).await?;
    conn.execute(RECORD_REQUEUE, &values![run_id, job])
        .await
        .map(drop)
}

pub(super) async fn record_requeues(
    conn: &mut Executor<'_>,
    jobs: &[RequeuedJob<'_>],
) -> SqlResult<()> {
    // Workflows that have begun are already linked, and linking them again changes nothing.
    let row = |new: &RequeuedJob<'_>| {
        serde_json::json!([new.run_id, new.job, errors::encode(new.errors)])
    };
    let rows = serde_json::Value::from_iter(jobs.iter().map(row)).to_string();
    for statement in RECORD_REQUEUES {
        conn.execute(statement, &values![rows.as_str()]).await?;
    }
    Ok(())
}

/// Links a job that has just been imported to its workflow.
pub(super) async fn attach(conn: &mut Executor<'_>, run_id: i64, job: &Job) -> SqlResult<()> {
    if run_id != job.id {
        conn.execute(RECORD_REQUEUE, &values![run_id, job.id])
            .await?;
    }
    let live = values![run_id, job.id, i64::from(job.is_plain_requeue)];
    if !conn.update(ATTACH_LIVE, &live).await? {
        conn.execute(ATTACH_FINISHED, &values![run_id, job.id])
            .await?;
    }
    Ok(())
}

fn step_from_row(row: &Row<'_>) -> SqlResult<Step> {
    const LISTS: [Columns; 3] = [
        Columns::of(STEPS),
        Columns::of(waits::FIND),
        Columns::of(saga::OUTLINE),
    ];
    let mut step = Step::default();
    step.run_id = row.get(position!(LISTS, "run_id"))?;
    step.number = row.get(position!(LISTS, "number"))?;
    step.name = row.get(position!(LISTS, "name"))?;
    step.kind = StepKind::named(row.text(position!(LISTS, "kind")).unwrap_or_default());
    step.deadline = row.get(position!(LISTS, "deadline"))?;
    step.ended_at = row.get(position!(LISTS, "ended_at"))?;
    step.fan_in = row.get(position!(LISTS, "fan_in"))?;
    step.suspended_by = row.get(position!(LISTS, "suspended_by"))?;
    step.value = row.get(position!(LISTS, "value"))?;
    step.suspended_at = row.get(position!(LISTS, "suspended_at"))?;
    Ok(step)
}

pub(super) async fn steps(conn: &mut Executor<'_>, page: RunPage) -> SqlResult<Vec<Step>> {
    let read = within_bytes(EXPORT_PAGE_BYTES, step_from_row, Step::page_bytes);
    conn.rows_while(STEPS, &page_values(page), read).await
}

pub(super) async fn signals(conn: &mut Executor<'_>, page: RunPage) -> SqlResult<Vec<Signal>> {
    const LISTS: [Columns; 1] = [Columns::of(SIGNALS)];
    let read = |row: &Row<'_>| {
        let mut signal = Signal::default();
        signal.run_id = row.get(position!(LISTS, "run_id"))?;
        signal.number = row.get(position!(LISTS, "number"))?;
        signal.queue = row.get(position!(LISTS, "queue"))?;
        signal.name = row.get(position!(LISTS, "name"))?;
        signal.sent_at = row.get(position!(LISTS, "sent_at"))?;
        signal.value = row.get(position!(LISTS, "value"))?;
        Ok(signal)
    };
    let size = |signal: &Signal| signal.value.len();
    let read = within_bytes(EXPORT_PAGE_BYTES, read, size);
    conn.rows_while(SIGNALS, &page_values(page), read).await
}

fn page_values(page: RunPage) -> [Value<'static>; 4] {
    values![page.after.0, page.after.1, page.last_run_id, page.limit]
}

pub(crate) async fn import_step(conn: &mut Executor<'_>, step: &Step) -> SqlResult<()> {
    let row = values![
        step.run_id,
        step.number,
        &*step.name,
        step.kind.name(),
        step.deadline,
        step.ended_at,
        step.fan_in,
        step.suspended_by,
        step.value.as_deref()
    ];
    conn.execute(IMPORT_STEP, &row).await?;
    if step.suspended_by.is_some() {
        // An export has the jobs before their steps.
        let entry = values![step.run_id, step.number, step.suspended_at];
        conn.execute(waits::IMPORT, &entry).await?;
    }
    Ok(())
}

/// Imports a signal and delivers it, since the source database may not have done so yet. The signal
/// is discarded if its job no longer exists.
pub(crate) async fn import_signal(
    conn: &mut Executor<'_>,
    now: i64,
    signal: &Signal,
) -> SqlResult<()> {
    let run_id = signal.run_id;
    let queue = &*signal.queue;
    let row = values![
        run_id,
        signal.number,
        queue,
        &*signal.name,
        signal.sent_at,
        &*signal.value
    ];
    conn.execute(IMPORT_SIGNAL, &row).await?;
    mark_any_recipient(conn, queue, run_id).await?;
    wake(conn, now, run_id).await?;
    conn.execute(CLEAN_UP, &values![run_id]).await.map(drop)
}
