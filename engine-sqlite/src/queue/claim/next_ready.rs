//! Calculating how long an idle worker can sleep before a claim might succeed.

use std::time::Duration;

use const_format::formatcp;

use super::rates;
use crate::error::SqlResult;
use crate::executor::{Executor, tuple, values};
use crate::queue::policy::{IS_GATED, IS_PAUSED, Limiter};
use crate::queue::row::{
    CLAIMED, DUE_EXPIRING_JOBS, DUE_JOBS, EXPIRING_JOBS, IS_OPENED, NOT_LEASED,
    READY_EXPIRING_JOBS, READY_JOBS,
};

const FIRST_UNLEASED_EXPIRY: &str = formatcp!(
    "(SELECT expires_at FROM {EXPIRING_JOBS} AND {NOT_LEASED} ORDER BY expires_at LIMIT 1)"
);

/// Selects when a worker should next clear expired jobs, or null.
///
/// A leased job is left to its worker, whose handler may still succeed. In case that worker has
/// crashed, we also watch the leases of the jobs that expire before the first unleased one. The cast
/// saturates.
pub(super) const NEXT_EXPIRY: &str = formatcp!(
    "SELECT min(at) FROM (
         SELECT {FIRST_UNLEASED_EXPIRY} AS at
         UNION ALL SELECT max(expires_at, CAST(claim_expires_at + 1 AS INTEGER))
             FROM {EXPIRING_JOBS} AND expires_at < coalesce({FIRST_UNLEASED_EXPIRY}, {}))",
    i64::MAX
);

/// Selects, in order:
///
/// 1. The earliest lease deadline.
/// 2. The earliest time at which a pending job is ready. That can be now, because a claim may leave
///    a ready job behind; see `free_slots`.
/// 3. [`NEXT_EXPIRY`].
/// 4. Whether the queue is paused.
/// 5. Whether it is gated.
pub(crate) const NEXT: &str = formatcp!(
    "SELECT (SELECT claim_expires_at FROM __alkstore_jobs
             WHERE queue = ?1 AND {CLAIMED} ORDER BY claim_expires_at LIMIT 1),
         (SELECT min(at) FROM (
             SELECT (SELECT run_at FROM {DUE_JOBS} ORDER BY run_at LIMIT 1) AS at
             UNION ALL SELECT (SELECT run_at FROM {DUE_EXPIRING_JOBS} ORDER BY run_at LIMIT 1)
             UNION ALL SELECT (SELECT CASE WHEN last_error IS NULL THEN ?2 ELSE run_at END FROM {READY_JOBS})
             UNION ALL SELECT (SELECT CASE WHEN last_error IS NULL THEN ?2 ELSE run_at END FROM {READY_EXPIRING_JOBS}))),
         ({NEXT_EXPIRY}), {IS_PAUSED}, {IS_GATED}"
);

/// Selects when a gated queue next needs a claim: now if a job is opened, or else at the next group
/// check or job expiry. An expiry matters because it can unblock a group.
const NEXT_GATED: &str = formatcp!("SELECT min(at) FROM (
        SELECT ?2 AS at WHERE EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND {IS_OPENED})
        UNION ALL SELECT min(due_at) FROM __alkstore_group_checks WHERE queue = ?1
        UNION ALL SELECT min(expires_at) FROM __alkstore_jobs WHERE queue = ?1 AND expires_at IS NOT NULL)");

/// Returns the time until a job is ready, a job or lease expires, or a gated queue can proceed.
/// Returns `None` if the queue is paused or there is nothing to wait for.
pub(crate) async fn next_ready(
    conn: &mut Executor<'_>,
    (now, subsec): (i64, Duration),
    queue: &str,
) -> SqlResult<Option<Duration>> {
    type Next = (Option<i64>, Option<i64>, Option<i64>, bool, bool);
    let next = conn
        .row(NEXT, &values![queue, now], tuple!(0, 1, 2, 3, 4))
        .await?;
    let (deadline, pending_at, expiry, is_paused, is_gated): Next = next.unwrap_or_default();
    if is_paused {
        return Ok(None);
    }
    // A lease is still valid during the second of its deadline.
    let lease_expiry = deadline.map(|deadline| deadline.saturating_add(1));
    let mut gated_at = None;
    let mut group_rate_delay = None;
    let mut policy_delay = Duration::ZERO;
    if is_gated {
        let now_us = now
            .saturating_mul(1_000_000)
            .saturating_add(subsec.subsec_micros().into());
        gated_at = conn
            .first::<Option<i64>>(NEXT_GATED, &values![queue, now])
            .await?
            .flatten();
        let limiter = Limiter::read(conn, queue).await?;
        policy_delay = limiter.claim_delay(conn, queue, now_us).await?;
        if limiter.policy.group_rate.is_some() {
            let next = conn
                .first::<Option<i64>>(rates::EARLIEST, &values![queue])
                .await?;
            let micros = |next: i64| u64::try_from(next.saturating_sub(now_us)).unwrap_or(0);
            group_rate_delay = next.flatten().map(micros).map(Duration::from_micros);
        }
    }
    let time_until = |at: i64| {
        let seconds = u64::try_from(at.saturating_sub(now)).unwrap_or(0);
        Duration::from_secs(seconds).saturating_sub(subsec)
    };
    let ready = [lease_expiry, pending_at, gated_at];
    let ready = ready
        .into_iter()
        .flatten()
        .map(time_until)
        .chain(group_rate_delay);
    let claimable = ready.map(|until| until.max(policy_delay));
    // A claim clears expired jobs even while the policy lets it take none.
    Ok(claimable.chain(expiry.map(time_until)).min())
}
