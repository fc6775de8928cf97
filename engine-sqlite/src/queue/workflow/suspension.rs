//! Suspending and resuming workflows.
//!
//! A suspended workflow is a pending job delayed until its wait's deadline. Under `free_group_on_wait`
//! or `free_group_on_retry`, it is instead parked as a delayed member of its group; see [`groups`].
//!
//! [`wake`] resumes it early, in the transaction that sends a signal, requests a cancellation or
//! finishes the last child job. Suspending also calls [`wake`], in case that event came while the
//! job was still claimed.

use alkstore::engine::{ClaimId, TopicSet};
use const_format::formatcp;

use super::saga::MUST_ROLL_BACK;
use super::{FIRST_SIGNAL, IS_CANCEL_PENDING, IS_JOINED, JOB, waits};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, tuple, values};
use crate::queue::claim::groups;
use crate::queue::lease::claim_values;
use crate::queue::policy::FREES_GROUP_ON_RETRY;
use crate::queue::row::{CLAIM_IS_VALID, TO_PENDING, WAITING};
use crate::topics::wake_queue;

/// Returns the workflow's id, whether the queue's policy has options for suspensions, and the step's
/// value, which only a retry has.
const SUSPEND: &str = formatcp!(
    "UPDATE __alkstore_jobs SET {TO_PENDING}, attempts = attempts - 1, released = released + 1, created_at = min(created_at, ?6),
        run_at = max(?6, coalesce((SELECT deadline FROM __alkstore_steps WHERE run_id = __alkstore_jobs.run_id AND number = ?5), ?6))
    WHERE {CLAIM_IS_VALID} AND id = ?4
    RETURNING run_id, EXISTS (SELECT 1 FROM __alkstore_policies
        WHERE queue = ?1 AND (resume_priority IS NOT NULL OR free_group_on_wait OR free_group_on_retry)),
        (SELECT value FROM __alkstore_steps WHERE run_id = __alkstore_jobs.run_id AND number = ?5)"
);
const RECORD_SUSPENSION: &str =
    "UPDATE __alkstore_steps SET suspended_by = ?3 WHERE run_id = ?1 AND number = ?2";

const RESUME_PRIORITY: &str =
    "(SELECT resume_priority FROM __alkstore_policies WHERE queue = job.queue)";
const RAISE_PRIORITY: &str = formatcp!(
    "UPDATE __alkstore_jobs AS job SET priority = {RESUME_PRIORITY} WHERE id = ?1 AND priority < {RESUME_PRIORITY}"
);
/// Parks job `?1`, which is suspended at step `?2`, if the policy frees its group for that kind of step.
const PARK: &str = formatcp!(
    "UPDATE __alkstore_jobs AS job SET claim_expires_at = '{WAITING}', joins_at = run_at
    WHERE id = ?1 AND +group_key IS NOT NULL
        AND (SELECT CASE (SELECT kind FROM __alkstore_steps WHERE run_id = job.run_id AND number = ?2)
            WHEN 'retry' THEN {FREES_GROUP_ON_RETRY} ELSE free_group_on_wait END FROM __alkstore_policies WHERE queue = job.queue)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_offsets WHERE consumer = job.queue AND by_key)"
);

/// Selects the jobs whose wait or backoff has ended before its deadline, and whether each is parked.
/// `?2` is the current time. Callers append the jobs to examine.
const RESUMABLE: &str = formatcp!(
    "SELECT id, claim_expires_at IS NOT NULL FROM __alkstore_jobs AS job
    WHERE (+claim_expires_at IS NULL OR +claim_expires_at = '{WAITING}') AND +run_at > ?2 AND ({MUST_ROLL_BACK} OR (
        SELECT CASE WHEN {FIRST_SIGNAL} IS NOT NULL OR {IS_JOINED} OR {IS_CANCEL_PENDING} THEN 1 END
        FROM __alkstore_steps AS step
        WHERE run_id = job.run_id AND suspended_by = attempts + released ORDER BY number DESC LIMIT 1
    ))"
);
const RESUMABLE_WORKFLOW: &str = formatcp!("{RESUMABLE} AND id = {JOB}");
const RESUMABLE_MEMBERS: &str = formatcp!("{RESUMABLE} AND member_of = ?1");
const RESUME: &str = "UPDATE __alkstore_jobs SET run_at = ?2 WHERE id = ?1";
const RESUME_PARKED: &str = "UPDATE __alkstore_jobs SET run_at = ?2, joins_at = ?2 WHERE id = ?1";

/// The statements for the query plan test.
#[cfg(test)]
pub(in crate::queue) const ALL: &[&str] = &[
    SUSPEND,
    RECORD_SUSPENSION,
    RAISE_PRIORITY,
    PARK,
    RESUMABLE_WORKFLOW,
    RESUMABLE_MEMBERS,
    RESUME,
    RESUME_PARKED,
    groups::CHECK_GROUP_OF_JOB,
];

pub(in crate::queue) async fn suspend(
    conn: &mut Executor<'_>,
    time: Time,
    claim: &ClaimId<'_>,
    number: i64,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let [queue, claims, lease_time, id] = claim_values(claim, time);
    let suspend = values![queue, claims, lease_time, id, number, time.now];
    let suspended: Option<(i64, bool, Option<Vec<u8>>)> =
        conn.row(SUSPEND, &suspend, tuple!(0, 1, 2)).await?;
    let Some((run_id, has_options, tries)) = suspended else {
        return Ok(false);
    };
    let since = tries.and_then(|tries| waits::failing_since(&tries));
    // Add the entry first. Otherwise the trigger on `suspended_by` would add one with an estimated time.
    let entry = values![
        run_id,
        number,
        claims,
        id,
        queue,
        time.now.min(since.unwrap_or(time.now))
    ];
    conn.execute(waits::ADD, &entry).await?;
    conn.execute(RECORD_SUSPENSION, &values![run_id, number, claims])
        .await?;
    if has_options {
        conn.execute(RAISE_PRIORITY, &[id]).await?;
        if conn.update(PARK, &values![id, number]).await? {
            // The claim that processes this check also schedules one for the deadline.
            conn.execute(groups::CHECK_GROUP_OF_JOB, &values![id, time.now])
                .await?;
        }
    }
    wake(conn, time.now, run_id).await?;
    wake_queue(conn, claim.queue, wakes).await.map(|()| true)
}

/// Resumes a suspended workflow if its signal has arrived, its children have finished or a
/// cancellation is pending. A cancellation also ends a saga's backoff. Returns `true` if the job became due,
/// and then the caller must wake the queue.
pub(in crate::queue) async fn wake(
    conn: &mut Executor<'_>,
    now: i64,
    run_id: i64,
) -> SqlResult<bool> {
    resume_selected(conn, now, RESUMABLE_WORKFLOW, run_id).await
}

/// Like [`wake`], for all members of a fan-in.
pub(super) async fn wake_members(
    conn: &mut Executor<'_>,
    now: i64,
    fan_in: i64,
) -> SqlResult<bool> {
    resume_selected(conn, now, RESUMABLE_MEMBERS, fan_in).await
}

async fn resume_selected(
    conn: &mut Executor<'_>,
    now: i64,
    select: &'static str,
    id: i64,
) -> SqlResult<bool> {
    let jobs: Vec<(i64, bool)> = conn.rows(select, &values![id, now], tuple!(0, 1)).await?;
    for &(job, is_parked) in &jobs {
        let job = values![job, now];
        if is_parked {
            conn.execute(RESUME_PARKED, &job).await?;
            conn.execute(groups::CHECK_GROUP_OF_JOB, &job).await?;
        } else {
            conn.execute(RESUME, &job).await?;
        }
    }
    Ok(!jobs.is_empty())
}
