//! Storing compensations and rolling workflows back. Core makes the decisions; see
//! `docs/decisions/sagas.md`.

use alkstore::Step;
use alkstore::engine::{NewStep, Rollback, RunFilter, SavedStep, TopicSet};
use const_format::formatcp;

use super::{JOB, RESET_ATTEMPTS, SAVE, SET_STARTED, STEP_COLUMNS, step_from_row};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Value, values};
use crate::queue::end::dead_keys;
use crate::queue::end::{CANCEL_ONE, Selection, finish};
use crate::queue::fan_in::{self, AFTER_LEASES};
use crate::queue::lease::claim_values;
use crate::queue::row::{CLAIM_IS_VALID, WAITING};
use crate::topics::wake_queue;

/// The start of a saga's header, up to the part that all states which owe have in common.
const OWES_HEADER: &str = "'\"alkstore-saga\":\"' || run_id || '/owes'";
/// Matches live or dead jobs that may be deleted.
pub(in crate::queue) const OWES_NOTHING: &str =
    formatcp!("coalesce(instr(headers, {OWES_HEADER}), 0) = 0");

/// Matches a `job` that its next claim will roll back, because it owes and has a pending request.
pub(super) const MUST_ROLL_BACK: &str = formatcp!(
    "instr(headers, {OWES_HEADER} || '\"') AND EXISTS (SELECT 1 FROM __alkstore_signals WHERE run_id = job.run_id AND number < 0)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = job.run_id AND kind = 'cancelled')"
);

/// Matches jobs other than compensations and their death notices, which have a copy of the header.
pub(in crate::queue) const LACKS_COMPENSATES_HEADER: &str =
    "coalesce(instr(headers, '\"alkstore-compensates\":'), 0) = 0";

/// Matches jobs other than a compensation whose turn hasn't come at time `?3`. Deleting that would
/// release the next one.
pub(in crate::queue) const MAY_BE_SKIPPED: &str = formatcp!(
    "(member_of IS NULL OR attempts + released > 0 OR {LACKS_COMPENSATES_HEADER}
        OR +claim_expires_at IS NOT '{WAITING}' AND +run_at <= ?3)"
);

/// Selects whether a request must prevent step `?6` of workflow `?5`, or no row if the claim is lost.
const CHECK_REQUEST: &str = formatcp!(
    "SELECT CASE WHEN EXISTS (SELECT 1 FROM __alkstore_signals WHERE run_id = ?5 AND number < 0)
        THEN NOT EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = ?5 AND (number = ?6 OR kind IN ('cancelled', 'pivot')))
        ELSE 0 END
    FROM __alkstore_jobs WHERE {CLAIM_IS_VALID} AND id = ?4"
);
const SET_HEADERS: &str =
    formatcp!("UPDATE __alkstore_jobs SET {SET_STARTED}, headers = ?2 WHERE id = ?1");
const SET_DEAD_HEADERS: &str = "UPDATE __alkstore_dead_jobs SET headers = ?2 WHERE id = ?1";

pub(super) const OUTLINE: &str = formatcp!(
    "SELECT {STEP_COLUMNS}, NULL FROM __alkstore_steps
    WHERE run_id = ?1 AND kind IN ('join', 'compensation', 'pivot', 'cancelled') ORDER BY number"
);
const BEGUN_MEMBERS: &str = "SELECT id FROM __alkstore_jobs WHERE member_of = ?1 AND has_begun";
const CUT_OFF_MEMBERS: &str = "SELECT job FROM __alkstore_ended_members
    WHERE fan_in = ?1 AND how <> 'done' AND CAST(output AS INTEGER) >= ?2";
const REQUESTED: &str = "SELECT run_id FROM __alkstore_signals WHERE run_id = ?1 AND number < 0";
const KEPT_WITH_KEY: &str =
    "WHERE queue = ?1 AND unique_key = ?2 AND +kept_until > ?3 ORDER BY id DESC LIMIT 1";
pub(super) const LATEST_DONE: &str =
    formatcp!("SELECT id FROM __alkstore_done_jobs {KEPT_WITH_KEY}");
const LATEST_CANCELLED: &str =
    formatcp!("SELECT id FROM __alkstore_cancelled_jobs {KEPT_WITH_KEY}");

/// These make jobs the members of fan-in `?2`.
const ADOPT_MEMBERS: &str = "UPDATE __alkstore_jobs SET member_of = ?2 WHERE member_of = ?1";
const ADOPT: &str =
    formatcp!("UPDATE __alkstore_jobs SET member_of = ?2 WHERE id = {JOB} AND member_of IS NULL");
const LOWER_COUNT: &str = "UPDATE __alkstore_fan_ins SET members = members - ?2 WHERE id = ?1";
/// Delays job `?2` until the deleted members of fan-in `?1` have stopped.
const AWAIT_LEASES: &str = formatcp!(
    "UPDATE __alkstore_jobs SET run_at = ({AFTER_LEASES} ?1) WHERE id = ?2 AND run_at < ({AFTER_LEASES} ?1)"
);
/// Creates the fan-in of follow-up `?1`, which has `?2` members.
const ADD_FAN_IN: &str = "INSERT INTO __alkstore_fan_ins
    SELECT id, id, ?2, queue, (SELECT queue FROM __alkstore_jobs WHERE member_of = ?1), NULL FROM __alkstore_jobs WHERE id = ?1";

pub(in crate::queue) const DROP_RERUN: &str =
    "DELETE FROM __alkstore_next_runs WHERE queue = ?1 AND unique_key = ?2";

/// The statements for the query plan test.
#[cfg(test)]
pub(in crate::queue) const ALL: &[&str] = &[
    CHECK_REQUEST,
    OUTLINE,
    BEGUN_MEMBERS,
    CUT_OFF_MEMBERS,
    REQUESTED,
    LATEST_DONE,
    LATEST_CANCELLED,
    ADOPT_MEMBERS,
    ADOPT,
    AWAIT_LEASES,
    ADD_FAN_IN,
    DROP_RERUN,
];

/// Saves a compensation or pivot.
pub(super) async fn save(
    conn: &mut Executor<'_>,
    time: Time,
    step: &NewStep<'_>,
) -> SqlResult<SavedStep> {
    let claim @ [.., id] = claim_values(&step.claim, time);
    let mut row = [&claim[..], &values![step.run_id, step.number]].concat();
    match conn.first::<bool>(CHECK_REQUEST, &row).await? {
        None => return Ok(SavedStep::ClaimLost),
        Some(true) => return Ok(SavedStep::CancelRequested),
        Some(false) => {}
    }
    let ended_at = step.value.map(|_| time.now);
    row.extend(values![
        step.name,
        step.kind.name(),
        Value::Null,
        ended_at,
        Value::Null,
        step.value
    ]);
    conn.execute(SAVE, &row).await?;
    conn.execute(SET_HEADERS, &values![id, step.headers])
        .await?;
    if ended_at.is_none() {
        return Ok(SavedStep::Waits(i64::MAX));
    }
    conn.execute(RESET_ATTEMPTS, &[id]).await?;
    Ok(SavedStep::Ended(None))
}

pub(in crate::queue) async fn outline(
    conn: &mut Executor<'_>,
    run_id: i64,
) -> SqlResult<Vec<Step>> {
    conn.rows(OUTLINE, &values![run_id], step_from_row).await
}

pub(in crate::queue) async fn find(
    conn: &mut Executor<'_>,
    now: i64,
    filter: RunFilter<'_>,
) -> SqlResult<Vec<i64>> {
    match filter {
        RunFilter::BegunMembers { fan_in } => {
            conn.rows(BEGUN_MEMBERS, &values![fan_in], |row| row.get(0))
                .await
        }
        RunFilter::CutOffMembers { fan_in } => {
            conn.rows(CUT_OFF_MEMBERS, &values![fan_in, now], |row| row.get(0))
                .await
        }
        RunFilter::Requested { run_id } => {
            conn.rows(REQUESTED, &values![run_id], |row| row.get(0))
                .await
        }
        RunFilter::LastWithKey { queue, ids } => dead_keys::last_with_key(conn, queue, ids).await,
        RunFilter::LatestKept { queue, key } => {
            let key = values![queue, key, now];
            let done: Option<i64> = conn.first(LATEST_DONE, &key).await?;
            Ok(Vec::from_iter(
                done.max(conn.first(LATEST_CANCELLED, &key).await?),
            ))
        }
    }
}

pub(in crate::queue) async fn roll_back(
    conn: &mut Executor<'_>,
    time: Time,
    rollback: &Rollback<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let headers = values![rollback.job, rollback.headers];
    if !conn.update(SET_HEADERS, &headers).await? {
        conn.execute(SET_DEAD_HEADERS, &headers).await?;
    }
    if let Some(&first) = rollback.compensations.first() {
        for &join in rollback.joins {
            conn.execute(AWAIT_LEASES, &values![join, first]).await?;
        }
        let children = adopt_children(conn, rollback, first).await?;
        if children > 0 {
            await_members(conn, first, children).await?;
        }
    }
    for pair in rollback.compensations.windows(2) {
        conn.execute(ADOPT, &values![pair[0], pair[1]]).await?;
        await_members(conn, pair[1], 1).await?;
    }
    if rollback.cancels {
        let job = Selection::Gracefully(&CANCEL_ONE, &headers[..1]);
        finish(conn, time, rollback.queue, job, wakes).await?;
        wake_queue(conn, rollback.queue, wakes).await?;
    }
    Ok(())
}

/// Moves the workflow's live children to a fan-in, and returns their number.
async fn adopt_children(
    conn: &mut Executor<'_>,
    rollback: &Rollback<'_>,
    fan_in: i64,
) -> SqlResult<i64> {
    let mut children = 0;
    for &join in rollback.joins {
        let moved = conn.execute(ADOPT_MEMBERS, &values![join, fan_in]).await?;
        let moved = moved.changes.cast_signed();
        conn.execute(LOWER_COUNT, &values![join, moved]).await?;
        children += moved;
    }
    for &child in rollback.requeued_children {
        children += i64::from(conn.update(ADOPT, &values![child, fan_in]).await?);
    }
    Ok(children)
}

/// Makes a job the follow-up of the members that already point to it.
async fn await_members(conn: &mut Executor<'_>, job: i64, members: i64) -> SqlResult<()> {
    conn.execute(ADD_FAN_IN, &values![job, members]).await?;
    conn.execute(fan_in::SET_FOLLOW_UP, &values![job, job])
        .await?;
    conn.execute(fan_in::PARK, &values![job]).await.map(drop)
}
