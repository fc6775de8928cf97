//! Calculating how long an idle worker can sleep before a claim might succeed.

use std::time::Duration;

use const_format::formatcp;

use super::rates;
use crate::error::SqlResult;
use crate::executor::{Executor, tuple, values};
use crate::queue::policy::{Gate, IS_GATED, IS_PAUSED};
use crate::queue::row::{
    CLAIMED, DUE_EXPIRING_JOBS, DUE_JOBS, EXPIRING_JOBS, HAS_TURN, READY_EXPIRING_JOBS, READY_JOBS,
    WAITING,
};

/// Limits how many expired jobs are skipped in search of the next delayed job with an expiry.
const MAX_READ: i64 = 1000;
/// The longest sleep if the scan exceeded [`MAX_READ`] and so may have missed an earlier job.
const UNKNOWN: Duration = Duration::from_secs(1);

const FIRST_EXPIRING: &str =
    formatcp!("(SELECT run_at, expires_at FROM {DUE_EXPIRING_JOBS} ORDER BY run_at LIMIT ?3)");

/// Selects, in order:
///
/// 1. The earliest lease deadline.
/// 2. The earliest `run_at` of delayed jobs without an expiry.
/// 3. The same for delayed jobs with an expiry, reading at most `?3` of them.
/// 4. How many of those were read, if all had expired.
/// 5. Whether the queue is paused.
/// 6. Whether it is gated.
/// 7. The earliest expiry of a waiting job, such as a follow-up, among the next 16 jobs to expire.
/// 8. Now, if a job without an expiry is ready. A claim can leave one behind; see `free_slots`.
/// 9. The same for jobs with an expiry.
pub(crate) const NEXT: &str = formatcp!(
    "SELECT (SELECT claim_expires_at FROM __alkstore_jobs
             WHERE queue = ?1 AND {CLAIMED} ORDER BY claim_expires_at LIMIT 1),
         (SELECT run_at FROM {DUE_JOBS} ORDER BY run_at LIMIT 1),
         first, CASE WHEN first IS NULL THEN (SELECT count(*) FROM {FIRST_EXPIRING}) ELSE 0 END, {IS_PAUSED}, {IS_GATED},
         (SELECT min(expires_at) FROM (SELECT expires_at, claim_expires_at FROM {EXPIRING_JOBS} ORDER BY expires_at LIMIT 16)
             WHERE claim_expires_at = '{WAITING}'),
         (SELECT CASE WHEN last_error IS NULL THEN ?2 ELSE run_at END FROM {READY_JOBS}),
         (SELECT CASE WHEN last_error IS NULL THEN ?2 ELSE run_at END FROM {READY_EXPIRING_JOBS})
     FROM (SELECT (SELECT run_at FROM {FIRST_EXPIRING} WHERE expires_at > ?2) AS first)"
);

/// Selects when a gated queue next needs a claim: now if a job is opened, or else at the next group
/// check or job expiry. An expiry matters because it can unblock a group.
const NEXT_GATED: &str = formatcp!("SELECT min(at) FROM (
        SELECT ?2 AS at WHERE EXISTS (SELECT 1 FROM __alkstore_jobs WHERE queue = ?1 AND {HAS_TURN})
        UNION ALL SELECT min(due_at) FROM __alkstore_group_checks WHERE queue = ?1
        UNION ALL SELECT min(expires_at) FROM __alkstore_jobs WHERE queue = ?1 AND expires_at IS NOT NULL)");

/// Returns the time until a job is ready, a lease expires or a gated queue can proceed.
/// Returns `None` if the queue is paused or there is nothing to wait for.
pub(crate) async fn next_ready(
    x: &mut Executor<'_>,
    (now, subsec): (i64, Duration),
    queue: &str,
) -> SqlResult<Option<Duration>> {
    type Times = (
        Option<i64>,
        Option<i64>,
        Option<i64>,
        i64,
        bool,
        bool,
        Option<i64>,
        Option<i64>,
        Option<i64>,
    );
    let next = values![queue, now, MAX_READ + 1];
    let next = x
        .row(NEXT, &next, tuple!(0, 1, 2, 3, 4, 5, 6, 7, 8))
        .await?;
    let (deadline, due, expiring, read, is_paused, is_gated, follow_up, ready, ready_expiring): Times =
        next.unwrap_or_default();
    if is_paused {
        return Ok(None);
    }
    // A lease is still valid during the second of its deadline.
    let lapses = deadline.map(|deadline| deadline.saturating_add(1));
    let (mut gated, mut rated, mut closed) = (None, None, Duration::ZERO);
    if is_gated {
        let now_us = now
            .saturating_mul(1_000_000)
            .saturating_add(subsec.subsec_micros().into());
        gated = x
            .first::<Option<i64>>(NEXT_GATED, &values![queue, now])
            .await?
            .flatten();
        let gate = Gate::read(x, queue).await?;
        closed = gate.closed_for(x, queue, now_us).await?;
        if gate.policy.group_rate.is_some() {
            let next = x
                .first::<Option<i64>>(rates::EARLIEST, &values![queue])
                .await?;
            let micros = |next: i64| u64::try_from(next.saturating_sub(now_us)).unwrap_or(0);
            rated = next.flatten().map(micros).map(Duration::from_micros);
        }
    }
    let next = [
        lapses,
        due,
        expiring,
        gated,
        follow_up,
        ready,
        ready_expiring,
    ]
    .into_iter()
    .flatten()
    .min();
    let until = next.map(|next| {
        let seconds = u64::try_from(next.saturating_sub(now)).unwrap_or(0);
        Duration::from_secs(seconds).saturating_sub(subsec)
    });
    let until = until
        .into_iter()
        .chain(rated)
        .min()
        .map(|until| until.max(closed));
    Ok(if read > MAX_READ {
        Some(until.map_or(UNKNOWN, |until| until.min(UNKNOWN)))
    } else {
        until
    })
}
