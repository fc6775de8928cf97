//! Finding, cancelling and continuing workflows.
//!
//! A cancellation request is stored as the workflow's signal number -1. It therefore survives
//! requeues, continuations and exports as signals do, and repeated requests share one row.

use alkstore::CancelOutcome;
use alkstore::engine::{CancelTarget, ClaimId, RunAddress, RunEnd, RunIds, TopicSet};
use const_format::formatcp;

use super::saga::LATEST_DONE;
use super::suspension::{wake, wake_members};
use super::{JOB, SET_STARTED, mark_any_recipient, mark_live_recipient};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::end::{
    CANCEL_CLAIMED, CANCEL_UNSTARTED, CANCEL_UNSTARTED_MEMBERS, Selection, finish,
};
use crate::queue::fan_in;
use crate::queue::lease::claim_values;
use crate::queue::list::FIND_UNIQUE;
use crate::queue::row::{CLAIM_IS_VALID, TO_PENDING};
use crate::topics::wake_queue;

const SELECT_IDS: &str = "SELECT coalesce(run_id, id), id";
const LOCATE_BY_ID: &str = formatcp!(
    "{SELECT_IDS} FROM __alkstore_jobs WHERE id = {JOB} AND +queue = ?2
    UNION ALL {SELECT_IDS} FROM __alkstore_dead_jobs WHERE id = {JOB} AND +queue = ?2
    UNION ALL {SELECT_IDS} FROM __alkstore_done_jobs WHERE id = {JOB} AND +queue = ?2 AND kept_until > ?3
    UNION ALL {SELECT_IDS} FROM __alkstore_cancelled_jobs WHERE id = {JOB} AND +queue = ?2 AND kept_until > ?3
    LIMIT 1"
);
/// Selects the queue in which [`LOCATE_BY_ID`] would find `?1` at time `?2`.
pub(crate) const FIND_QUEUE: &str = formatcp!(
    "SELECT queue FROM __alkstore_jobs WHERE id = {JOB}
    UNION ALL SELECT queue FROM __alkstore_dead_jobs WHERE id = {JOB}
    UNION ALL SELECT queue FROM __alkstore_done_jobs WHERE id = {JOB} AND kept_until > ?2
    UNION ALL SELECT queue FROM __alkstore_cancelled_jobs WHERE id = {JOB} AND kept_until > ?2
    LIMIT 1"
);
const LOCATE_BY_KEY: &str = formatcp!(
    "{SELECT_IDS} FROM __alkstore_jobs WHERE id = ({FIND_UNIQUE})
    UNION ALL {SELECT_IDS} FROM __alkstore_dead_jobs WHERE id = (
        SELECT max(id) FROM __alkstore_dead_jobs INDEXED BY __alkstore_dead_jobs_keys WHERE queue = ?1 AND unique_key = ?2)
        AND id > coalesce(({LATEST_DONE}), 0)
    LIMIT 1"
);
const HAS_REQUEST_AND_SIGNAL: &str =
    "SELECT 1 FROM __alkstore_signals WHERE run_id = ?1 AND number < 0
    AND EXISTS (SELECT 1 FROM __alkstore_signals WHERE run_id = ?1 AND number > 0)";
const MARK_BEGUN: [&str; 2] = [
    formatcp!("UPDATE __alkstore_jobs SET has_begun = 1 WHERE id = {JOB}"),
    formatcp!("UPDATE __alkstore_dead_jobs SET is_plain_requeue = 0 WHERE id = {JOB}"),
];

/// The columns of a request after `run_id`, for queue `?2` and time `?3`. The value is `null` in
/// UTF-8, whatever the database's encoding.
const REQUEST_ROW: &str = "-1, ?2, 'cancel', ?3, x'6e756c6c'";
const REQUEST: &str =
    formatcp!("INSERT OR IGNORE INTO __alkstore_signals VALUES (?1, {REQUEST_ROW})");
const MARK_MEMBERS: &str =
    "UPDATE __alkstore_jobs SET run_id = id WHERE member_of = ?1 AND run_id IS NULL";
const REQUEST_FOR_MEMBERS: &str = formatcp!(
    "INSERT OR IGNORE INTO __alkstore_signals SELECT run_id, {REQUEST_ROW} FROM __alkstore_jobs WHERE member_of = ?1"
);

/// The attempts move to `released`, so that the claim count stays the same.
const CONTINUE: &str = formatcp!(
    "UPDATE __alkstore_jobs SET {TO_PENDING}, {SET_STARTED}, released = released + attempts, attempts = 0,
        last_error = NULL, errors = NULL, progress = NULL, run_at = ?5, created_at = min(created_at, ?5), payload = ?6, headers = ?7
    WHERE {CLAIM_IS_VALID} AND id = ?4 RETURNING run_id"
);
const RELEASE_FAN_INS: &str = "INSERT INTO __alkstore_release_fan_ins VALUES (?1)";
const CLEAR_STEPS: &str = "DELETE FROM __alkstore_steps WHERE run_id = ?1";

/// The statements for the query plan test.
#[cfg(test)]
pub(in crate::queue) const ALL: &[&str] = &[
    LOCATE_BY_ID,
    LOCATE_BY_KEY,
    FIND_QUEUE,
    HAS_REQUEST_AND_SIGNAL,
    REQUEST,
    MARK_MEMBERS,
    REQUEST_FOR_MEMBERS,
    CONTINUE,
];

pub(in crate::queue) async fn locate(
    conn: &mut Executor<'_>,
    now: i64,
    queue: &str,
    address: RunAddress<'_>,
) -> SqlResult<Option<RunIds>> {
    let read = |row: &Row<'_>| {
        Ok(RunIds {
            run_id: row.get(0)?,
            job: row.get(1)?,
        })
    };
    match address {
        RunAddress::Id(id) => conn.row(LOCATE_BY_ID, &values![id, queue, now], read).await,
        RunAddress::Key(key) => {
            conn.row(LOCATE_BY_KEY, &values![queue, key, now], read)
                .await
        }
    }
}

pub(in crate::queue) async fn request_cancel(
    conn: &mut Executor<'_>,
    time: Time,
    target: CancelTarget<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<CancelOutcome> {
    let (CancelTarget::Run { queue, .. } | CancelTarget::Members { queue, .. }) = target;
    let outcome = match target {
        CancelTarget::Run { id, .. } => cancel_workflow(conn, time, queue, id, wakes).await?,
        CancelTarget::Members { fan_in, .. } => {
            let members = values![fan_in, queue, time.now];
            let unstarted = Selection::Gracefully(&CANCEL_UNSTARTED_MEMBERS, &members);
            finish(conn, time, queue, unstarted, wakes).await?;
            conn.execute(MARK_MEMBERS, &values![fan_in]).await?;
            conn.execute(REQUEST_FOR_MEMBERS, &members).await?;
            wake_members(conn, time.now, fan_in).await?;
            CancelOutcome::Requested
        }
    };
    if outcome != CancelOutcome::NotFound {
        wake_queue(conn, queue, wakes).await?;
    }
    Ok(outcome)
}

async fn cancel_workflow(
    conn: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    queue: &str,
    id: i64,
    wakes: &mut TopicSet,
) -> SqlResult<CancelOutcome> {
    let job = values![id, queue, now];
    let unstarted = Selection::Gracefully(&CANCEL_UNSTARTED, &job);
    if finish(conn, time, queue, unstarted, wakes).await? > 0 {
        return Ok(CancelOutcome::Cancelled);
    }
    let (run_id, outcome) = if let Some(run_id) = mark_live_recipient(conn, now, queue, id).await? {
        (run_id, CancelOutcome::Requested)
    } else if let Some(run_id) = mark_any_recipient(conn, queue, id).await? {
        (run_id, CancelOutcome::Dead)
    } else {
        return Ok(CancelOutcome::NotFound);
    };
    conn.execute(REQUEST, &values![run_id, queue, now]).await?;
    protect_signals(conn, run_id).await?;
    wake(conn, now, run_id).await?;
    Ok(outcome)
}

/// Treats a job that has both a request and signals as begun. Otherwise a new job with the same key could
/// replace it, and take the signals that its clean-up must see.
pub(super) async fn protect_signals(conn: &mut Executor<'_>, run_id: i64) -> SqlResult<()> {
    let run_id = values![run_id];
    if conn
        .first::<i64>(HAS_REQUEST_AND_SIGNAL, &run_id)
        .await?
        .is_some()
    {
        for statement in MARK_BEGUN {
            conn.execute(statement, &run_id).await?;
        }
    }
    Ok(())
}

pub(in crate::queue) async fn end(
    conn: &mut Executor<'_>,
    time: Time,
    claim: &ClaimId<'_>,
    end: RunEnd<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let claimed @ [queue, claims, lease_time, id] = claim_values(claim, time);
    match end {
        RunEnd::Cancelled => {
            let job = Selection::Gracefully(&CANCEL_CLAIMED, &claimed);
            if finish(conn, time, claim.queue, job, wakes).await? == 0 {
                return Ok(false);
            }
        }
        RunEnd::Continue { payload, headers } => {
            let next = values![queue, claims, lease_time, id, time.now, payload, headers];
            let Some(run_id) = conn.first::<i64>(CONTINUE, &next).await? else {
                return Ok(false);
            };
            conn.execute(RELEASE_FAN_INS, &values![run_id]).await?;
            conn.execute(CLEAR_STEPS, &values![run_id]).await?;
            fan_in::process_checks(conn, time.now, wakes).await?;
        }
    }
    wake_queue(conn, claim.queue, wakes).await.map(|()| true)
}
