//! Durable workflows (*runs* in the code): steps, waits and signals.
//!
//! A workflow is an ordinary job with extra rows, which triggers delete once the job is gone from
//! all three job tables. A suspended workflow is a pending job delayed until its wait's deadline.
//!
//! [`wake`] resumes it early, in the transaction that sends a signal or finishes the last child
//! job. Suspending also calls [`wake`], in case that event came while the job was still claimed.
//! See `docs/decisions/workflows.md`.

use alkstore::engine::{
    ClaimId, EXPORT_PAGE_BYTES, NewSignal, NewStep, RunPage, SavedStep, TopicSet,
};
use alkstore::{Signal, Step, StepKind};
use const_format::formatcp;

use super::lease::held;
use super::row::{HELD, TO_PENDING};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, Value, tuple, values, within_bytes};
use crate::notify::wake_queue;
use crate::scope::{Scope, Statements};

const BEGUN: &str = "run_id = coalesce(run_id, id), has_begun = 1";
const BEGIN: &str = formatcp!("UPDATE __alkstore_jobs SET {BEGUN} WHERE {HELD} AND id = ?4");
const PROGRESS: &str = formatcp!(
    "UPDATE __alkstore_jobs SET {BEGUN}, released = released + attempts - 1, attempts = 1, last_error = NULL WHERE id = ?1"
);

/// Saves a step if the claim is valid. Otherwise the subquery yields a null key and `OR IGNORE`
/// skips the row. An `INSERT … SELECT` would build a temporary table.
const SAVE: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_steps
    VALUES ((SELECT ?5 FROM __alkstore_jobs WHERE {HELD} AND id = ?4), ?6, ?7, ?8, ?9, ?10, ?11, NULL, ?12)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = coalesce(ended_at, ?10), suspended_by = NULL,
        value = CASE WHEN ended_at IS NULL THEN ?12 ELSE value END"
);

/// The number of the oldest signal that matches the wait in row `step`.
const FIRST_SIGNAL: &str = "(SELECT number FROM __alkstore_signals WHERE run_id = step.run_id AND name = step.name AND step.kind = 'signal'
    ORDER BY number LIMIT 1)";
const IS_JOINED: &str = "step.kind = 'join' AND NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = step.fan_in)";

const WAIT: &str = formatcp!(
    "SELECT ended_at IS NOT NULL, value, deadline, {FIRST_SIGNAL}, {IS_JOINED}
    FROM __alkstore_steps AS step WHERE run_id = ?1 AND number = ?2"
);
const CONSUME: &str =
    "DELETE FROM __alkstore_signals WHERE run_id = ?1 AND number = ?2 RETURNING value";
const END_WAIT: &str =
    "UPDATE __alkstore_steps SET ended_at = ?3, value = ?4 WHERE run_id = ?1 AND number = ?2";

const SUSPEND: &str = formatcp!(
    "UPDATE __alkstore_jobs SET {TO_PENDING}, attempts = attempts - 1, released = released + 1, created_at = min(created_at, ?6),
        run_at = max(?6, coalesce((SELECT deadline FROM __alkstore_steps WHERE run_id = __alkstore_jobs.run_id AND number = ?5), ?6))
    WHERE {HELD} AND id = ?4 RETURNING run_id"
);
const NOTE_SUSPENSION: &str =
    "UPDATE __alkstore_steps SET suspended_by = ?3 WHERE run_id = ?1 AND number = ?2";

/// The current job id of workflow `?1`. This is `?1` itself unless the workflow was requeued.
const JOB: &str = "coalesce((SELECT job FROM __alkstore_requeued_runs WHERE id = ?1), ?1)";
const WAKE: &str = formatcp!(
    "UPDATE __alkstore_jobs SET run_at = ?2 WHERE id = {JOB} AND +claim_expires_at IS NULL AND +run_at > ?2 AND (
        SELECT {FIRST_SIGNAL} IS NOT NULL OR {IS_JOINED} FROM __alkstore_steps AS step
        WHERE run_id = ?1 AND suspended_by = attempts + released ORDER BY number DESC LIMIT 1
    )"
);

const ADDRESS: &str = formatcp!(
    "UPDATE __alkstore_jobs SET run_id = coalesce(run_id, id)
    WHERE id = {JOB} AND +queue = ?2 AND coalesce(expires_at > ?3, 1) RETURNING run_id"
);
const SEND: &str = "INSERT INTO __alkstore_signals
    VALUES (?1, coalesce((SELECT max(number) FROM __alkstore_signals WHERE run_id = ?1), 0) + 1, ?2, ?3, ?4, ?5)";

/// Unlinks a dead job from its workflow, so that deleting the job for a requeue keeps the steps.
pub(super) const DETACH: &str = "UPDATE __alkstore_dead_jobs SET run_id = NULL WHERE id = ?1";
const PASS_ON: &str = "INSERT OR REPLACE INTO __alkstore_requeued_runs VALUES (?1, ?2)";
/// Links workflow `?1` to job `?2`, in whichever table the job is. A workflow that was never
/// claimed has only signals, so it isn't marked as begun.
const ATTACH: [&str; 3] = [
    "UPDATE __alkstore_jobs SET run_id = ?1, has_begun = nullif(id <> ?1 OR attempts + released > 0, 0) WHERE id = ?2",
    "UPDATE __alkstore_dead_jobs SET run_id = ?1 WHERE id = ?2",
    "UPDATE __alkstore_done_jobs SET run_id = ?1 WHERE id = ?2",
];
const FORGET_SUSPENSIONS: &str = "UPDATE __alkstore_steps SET suspended_by = NULL WHERE run_id = ?1 AND suspended_by IS NOT NULL";

const PAGE: &str =
    "WHERE (run_id, number) > (?1, ?2) AND run_id <= ?3 ORDER BY run_id, number LIMIT ?4";
const STEPS: &str = formatcp!("SELECT * FROM __alkstore_steps {PAGE}");
const SIGNALS: &str = formatcp!("SELECT * FROM __alkstore_signals {PAGE}");
const IMPORT_STEP: &str =
    "INSERT OR REPLACE INTO __alkstore_steps VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";
const IMPORT_SIGNAL: &str =
    "INSERT OR REPLACE INTO __alkstore_signals VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
/// Runs the triggers that clean up after workflow `?1`'s job, unless that job is still live.
const LEAVE: &str = formatcp!(
    "INSERT INTO __alkstore_leave_run SELECT ?1, {JOB} WHERE NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE id = {JOB})"
);

/// The frequently used statements, for the query plan test.
#[cfg(test)]
pub(super) const ALL: [&str; 12] = [
    BEGIN,
    PROGRESS,
    SAVE,
    WAIT,
    CONSUME,
    END_WAIT,
    SUSPEND,
    NOTE_SUSPENSION,
    WAKE,
    ADDRESS,
    SEND,
    STEPS,
];

pub(super) async fn begin(
    x: &mut Executor<'_>,
    time: Time,
    claim: &ClaimId<'_>,
) -> SqlResult<bool> {
    x.update(BEGIN, &held(claim, time)).await
}

/// Returns whether saving a step needs its own transaction. Inside an existing one it needs no
/// savepoint, because the store rolls the whole transaction back on error.
pub(super) fn statements(scope: &Scope<'_>, step: &NewStep<'_>) -> Statements {
    match matches!(scope, Scope::InTx(_)) || step.value.is_some() && !step.changes_job {
        true => Statements::One,
        false => Statements::Several,
    }
}

pub(crate) async fn save(
    x: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    step: &NewStep<'_>,
) -> SqlResult<SavedStep> {
    let [queue, claims, at, id] = held(&step.claim, time);
    let deadline = step.timeout_s.map(|timeout| now.saturating_add(timeout));
    let row = values![
        queue,
        claims,
        at,
        id,
        step.run_id,
        step.number,
        step.name,
        step.kind.name(),
        deadline,
        step.value.and(Some(now)),
        step.fan_in,
        step.value
    ];
    if !x.update(SAVE, &row).await? {
        return Ok(SavedStep::ClaimLost);
    }
    let saved = match step.value {
        Some(_) => SavedStep::Ended(None),
        None => decide(x, now, step).await?,
    };
    match saved {
        _ if !step.changes_job => {}
        SavedStep::Ended(_) => _ = x.execute(PROGRESS, &[id]).await?,
        _ => _ = begin(x, time, &step.claim).await?,
    }
    Ok(saved)
}

/// Resolves a wait if its signal has arrived, its children have finished or its deadline has
/// passed.
async fn decide(x: &mut Executor<'_>, now: i64, step: &NewStep<'_>) -> SqlResult<SavedStep> {
    type Wait = (bool, Option<Vec<u8>>, i64, Option<i64>, bool);
    let (run_id, number) = (step.run_id, step.number);
    let wait: Option<Wait> = x
        .row(WAIT, &values![run_id, number], tuple!(0, 1, 2, 3, 4))
        .await?;
    let value: Option<Vec<u8>> = match wait.unwrap_or_default() {
        (true, value, ..) => return Ok(SavedStep::Ended(value)),
        (.., Some(signal), _) => x
            .rows(CONSUME, &values![run_id, signal], |row| row.get(0))
            .await?
            .pop(),
        (_, _, deadline, _, false) if deadline > now => return Ok(SavedStep::Waits(deadline)),
        _ if step.kind == StepKind::Join => return Ok(SavedStep::Joined),
        _ => None,
    };
    x.execute(END_WAIT, &values![run_id, number, now, value.as_deref()])
        .await?;
    Ok(SavedStep::Ended(value))
}

pub(super) async fn suspend(
    x: &mut Executor<'_>,
    time: Time,
    (claim, number): (&ClaimId<'_>, i64),
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let [queue, claims, at, id] = held(claim, time);
    let suspend = values![queue, claims, at, id, number, time.now];
    let Some(run_id) = x
        .rows(SUSPEND, &suspend, |row| row.get::<i64>(0))
        .await?
        .pop()
    else {
        return Ok(false);
    };
    x.execute(NOTE_SUSPENSION, &values![run_id, number, claims])
        .await?;
    wake(x, time.now, run_id).await?;
    wake_queue(x, claim.queue, wakes).await.map(|()| true)
}

/// Makes a suspended workflow ready if its signal has arrived or its children have finished.
/// Returns `true` if it did.
pub(super) async fn wake(x: &mut Executor<'_>, now: i64, run_id: i64) -> SqlResult<bool> {
    x.update(WAKE, &values![run_id, now]).await
}

pub(super) async fn signal(
    x: &mut Executor<'_>,
    now: i64,
    signal: &NewSignal<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let address = values![signal.id, signal.queue, now];
    let Some(run_id) = x
        .rows(ADDRESS, &address, |row| row.get::<i64>(0))
        .await?
        .pop()
    else {
        return Ok(false);
    };
    x.execute(
        SEND,
        &values![run_id, signal.queue, signal.name, now, signal.value],
    )
    .await?;
    if wake(x, now, run_id).await? {
        wake_queue(x, signal.queue, wakes).await?;
    }
    Ok(true)
}

pub(super) async fn requeue(x: &mut Executor<'_>, run_id: i64, job: i64) -> SqlResult<()> {
    x.execute(FORGET_SUSPENSIONS, &values![run_id]).await?;
    attach(x, run_id, job).await
}

pub(super) async fn attach(x: &mut Executor<'_>, run_id: i64, job: i64) -> SqlResult<()> {
    for statement in ATTACH.into_iter().chain((run_id != job).then_some(PASS_ON)) {
        x.execute(statement, &values![run_id, job]).await?;
    }
    Ok(())
}

pub(super) async fn steps(x: &mut Executor<'_>, page: RunPage) -> SqlResult<Vec<Step>> {
    let read = |row: &Row<'_>| {
        let mut step = Step::default();
        (step.run_id, step.number, step.name) = (row.get(0)?, row.get(1)?, row.get(2)?);
        step.kind = StepKind::named(row.text(3).unwrap_or_default());
        (step.deadline, step.ended_at, step.fan_in) = (row.get(4)?, row.get(5)?, row.get(6)?);
        (step.suspended_by, step.value) = (row.get(7)?, row.get(8)?);
        Ok(step)
    };
    let read = within_bytes(EXPORT_PAGE_BYTES, read, Step::page_bytes);
    x.rows_while(STEPS, &of_page(page), read).await
}

pub(super) async fn signals(x: &mut Executor<'_>, page: RunPage) -> SqlResult<Vec<Signal>> {
    let read = |row: &Row<'_>| {
        let mut signal = Signal::default();
        (signal.run_id, signal.number, signal.queue) = (row.get(0)?, row.get(1)?, row.get(2)?);
        (signal.name, signal.sent_at, signal.value) = (row.get(3)?, row.get(4)?, row.get(5)?);
        Ok(signal)
    };
    let size = |signal: &Signal| signal.value.len();
    let read = within_bytes(EXPORT_PAGE_BYTES, read, size);
    x.rows_while(SIGNALS, &of_page(page), read).await
}

fn of_page(page: RunPage) -> [Value<'static>; 4] {
    values![page.after.0, page.after.1, page.last_run_id, page.limit]
}

pub(crate) async fn import_step(x: &mut Executor<'_>, step: &Step) -> SqlResult<()> {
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
    x.execute(IMPORT_STEP, &row).await.map(drop)
}

/// Imports a signal and delivers it, since the source database may not have done so yet. The signal
/// is discarded if its job no longer exists.
pub(crate) async fn import_signal(
    x: &mut Executor<'_>,
    now: i64,
    signal: &Signal,
) -> SqlResult<()> {
    let (run_id, queue) = (signal.run_id, &*signal.queue);
    let row = values![
        run_id,
        signal.number,
        queue,
        &*signal.name,
        signal.sent_at,
        &*signal.value
    ];
    x.execute(IMPORT_SIGNAL, &row).await?;
    x.rows(ADDRESS, &values![run_id, queue, i64::MIN], |_| Ok(()))
        .await?;
    wake(x, now, run_id).await?;
    x.execute(LEAVE, &values![run_id]).await.map(drop)
}
