//! Renewing, settling and recovering claims.
//!
//! A claim is identified by the job's id and claim count. A worker's writes only take effect if
//! both match and the lease hasn't expired ([`CLAIM_IS_VALID`]), so a stale worker can't affect a
//! later attempt.
//!
//! Normally the worker *settles* the claim by reporting an outcome. If the lease expires first, the
//! queue's next claim recovers the job. See `docs/decisions/claims.md`.

use alkstore::engine::{
    ClaimId, LAPSED_AFTER, MAX_LAPSED_PER_CLAIM, Outcome, Progress, Results, Settlement, TopicSet,
    outlined,
};
use const_format::formatcp;

use super::claim::groups;
use super::end::{END_LEASE, Selection, ack, finish};
use super::errors::{self, LEASE_EXPIRED, with_error};
use super::policy::FREES_GROUP_ON_RETRY;
use super::row::{CLAIM_IS_VALID, CLAIMED, LEASE_EXPIRED_AT, TO_PENDING, WAITING};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Value, values};
use crate::topics::wake_queue;
use crate::write::Statements;

pub(super) const EXTEND: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = ?5 WHERE {CLAIM_IS_VALID} AND id = ?4"
);
pub(super) const REFUND: &str = formatcp!(
    "UPDATE __alkstore_jobs SET attempts = attempts - 1, released = released + 1 WHERE {CLAIM_IS_VALID} AND id = ?4"
);
const PROGRESS: &str =
    formatcp!("UPDATE __alkstore_jobs SET progress = ?5 WHERE {CLAIM_IS_VALID} AND id = ?4");

/// Resets deadlines to one lease after `?2` for jobs that were claimed while the clock was ahead.
pub(crate) const SHORTEN: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = ?2 + visibility_timeout_s
     WHERE queue = ?1 AND claim_expires_at > ?2 AND {CLAIMED} AND claimed_at > ?2
         AND claim_expires_at - visibility_timeout_s = claimed_at"
);

/// Makes a claimed job pending. A retry passes its error as `?5`, and the message for the history
/// as `?8`. A release passes nulls, which refunds the attempt.
///
/// `?6` is the new `run_at`, or null to keep the job's position. Setting it also caps `created_at`
/// at the current time `?7`. Otherwise a job enqueued while the clock was ahead could have
/// `run_at <= created_at` and be indexed as ready despite its delay.
///
/// A snooze differs from a backoff only in that it was claimed after the last error. If both were in
/// the same second, we round `claimed_at` up.
pub(super) const RETRY_OR_RELEASE: &str = formatcp!("UPDATE __alkstore_jobs SET {TO_PENDING}, last_error = coalesce(?5, last_error),
         attempts = attempts - (?5 IS NULL), released = released + (?5 IS NULL), run_at = coalesce(?6, run_at),
         created_at = CASE WHEN ?6 IS NULL THEN created_at ELSE min(created_at, ?7) END,
         claimed_at = CASE WHEN ?5 IS NULL AND ?6 IS NOT NULL AND attempts > 1 AND typeof(errors) = 'text' AND json_valid(errors)
             THEN claimed_at + (json_extract(errors, '$[#-1].at') IS claimed_at) ELSE claimed_at END,
         errors = CASE WHEN ?8 IS NULL THEN errors ELSE {} END
     WHERE {CLAIM_IS_VALID} AND id = ?4", with_error!("?7", "?8"));

/// Parks job `?1` as a delayed member of its group, if `free_group_on_retry` applies.
pub(super) const PARK_RETRY: &str = formatcp!(
    "UPDATE __alkstore_jobs AS job SET claim_expires_at = '{WAITING}', joins_at = run_at
    WHERE id = ?1 AND +group_key IS NOT NULL AND (SELECT {FREES_GROUP_ON_RETRY} FROM __alkstore_policies WHERE queue = job.queue)"
);

/// Makes up to `?3` jobs pending if their leases expired before `?2`. `?5` is the current time.
pub(super) const RECLAIM: &str = formatcp!("UPDATE __alkstore_jobs SET {TO_PENDING},
         last_error = CASE WHEN instr(last_error, ?4) = 1 THEN last_error ELSE ?4 || last_error END, errors = {}
     WHERE id IN (SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND {LEASE_EXPIRED_AT} ?2 ORDER BY claim_expires_at LIMIT ?3)",
    with_error!("?5", "'{LEASE_EXPIRED}'"));

/// Returns the parameters for [`CLAIM_IS_VALID`], followed by the job id.
pub(super) fn claim_values<'a>(claim: &ClaimId<'a>, time: Time) -> [Value<'a>; 4] {
    values![claim.queue, claim.claims, time.leases, claim.id]
}

/// Renews leases for `extend` seconds from now, and returns whether each claim was still valid.
pub(super) async fn extend(
    conn: &mut Executor<'_>,
    time: Time,
    claims: &[ClaimId<'_>],
    extend: i64,
) -> SqlResult<Results<bool>> {
    let mut results = Results::new();
    let deadline = time.now.saturating_add(extend).into();
    for claim in claims {
        let [queue, claims, lease_time, id] = claim_values(claim, time);
        results.push(
            conn.update(EXTEND, &[queue, claims, lease_time, id, deadline])
                .await?,
        );
    }
    Ok(results)
}

/// Stores progress reports. The results say which were deferred, which never happens on SQLite.
pub(super) async fn save_progress(
    conn: &mut Executor<'_>,
    time: Time,
    reports: &[Progress<'_>],
) -> SqlResult<Results<bool>> {
    for report in reports {
        let [queue, claims, lease_time, id] = claim_values(&report.claim, time);
        let value = report.value.into();
        conn.execute(PROGRESS, &[queue, claims, lease_time, id, value])
            .await?;
    }
    Ok(Results::from_elem(false, reports.len()))
}

/// Applies each claim's outcome, and returns whether it took effect.
pub(crate) async fn settle(
    conn: &mut Executor<'_>,
    time: Time,
    settlements: &[Settlement<'_>],
    wakes: &mut TopicSet,
) -> SqlResult<Results<bool>> {
    let mut results = Results::with_capacity(settlements.len());
    for chunk in settlements.chunk_by(are_similar_acks) {
        let ClaimId { queue, id, claims } = chunk[0].claim;
        for settlement in chunk {
            if settlement.was_requeued && !settlement.stays_live() {
                conn.execute(END_LEASE, &claim_values(&settlement.claim, time))
                    .await?;
            }
        }
        let (delay, error) = match chunk[0].outcome {
            Outcome::Retry { delay, error } => (Some(delay), Some(error)),
            Outcome::Release { delay } => ((delay > 0).then_some(delay), None),
            Outcome::Done => {
                ack(conn, time, chunk, &mut results, wakes).await?;
                continue;
            }
            Outcome::Dead { error } => {
                let failed = finish(
                    conn,
                    time,
                    queue,
                    Selection::Failed(&chunk[0], error),
                    wakes,
                );
                results.push(outlined(failed).await? > 0);
                continue;
            }
        };
        let run_at = delay.map(|delay| time.now.saturating_add(delay));
        let message = error.map(errors::truncate);
        let pending = values![
            queue,
            claims,
            time.leases,
            id,
            error,
            run_at,
            time.now,
            message
        ];
        let applied = conn.update(RETRY_OR_RELEASE, &pending).await?;
        if applied {
            let may_free_group = chunk[0].has_effects && delay > Some(0);
            if may_free_group && conn.update(PARK_RETRY, &values![id]).await? {
                // The claim that processes this check also schedules one for the end of the delay.
                conn.execute(groups::CHECK_GROUP_OF_JOB, &values![id, time.now])
                    .await?;
            }
            wake_queue(conn, queue, wakes).await?;
        }
        results.push(applied);
    }
    Ok(results)
}

/// Returns whether one statement can ack both jobs.
fn are_similar_acks(one: &Settlement<'_>, other: &Settlement<'_>) -> bool {
    let is_ack = |settlement: &Settlement<'_>| matches!(settlement.outcome, Outcome::Done);
    let claim = &one.claim;
    let next = &other.claim;
    is_ack(one) && is_ack(other) && claim.queue == next.queue && claim.claims == next.claims
}

/// Returns whether these settlements need a transaction or can run as a single statement.
pub(super) fn statements(settlements: &[Settlement<'_>]) -> Statements {
    match settlements {
        [only] if !only.stays_live() && !only.has_effects => Statements::One,
        _ => Statements::Several,
    }
}

/// Recovers a bounded number of expired leases, oldest first. Returns `true` if any job died.
pub(super) async fn recover_expired_leases(
    conn: &mut Executor<'_>,
    time: Time,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<bool> {
    let dead = finish(conn, time, queue, Selection::LeaseExpired, wakes).await?;
    // Stay within the leases that `finish` examined. Only those jobs are known to have attempts
    // left.
    let rest = MAX_LAPSED_PER_CLAIM.saturating_sub_unsigned(dead);
    let reclaim = values![queue, time.leases, rest, LAPSED_AFTER, time.now];
    conn.execute(RECLAIM, &reclaim).await.map(|_| dead > 0)
}
