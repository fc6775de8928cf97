//! Deciding when a partial batch should stop waiting for more jobs.
//!
//! The jobs of a waiting batch are claimed, so they count against the queue's limits. The batch can
//! therefore block the very jobs that it is waiting for.

use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashSet;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::engine::{Engine, Job, JobList, PolicyList};
use crate::error::Result;
use crate::queue::Queue;
use crate::times::SECOND;
use crate::worker::jobs::claimed::{ClaimedJob, queue_time};
use crate::worker::jobs::reads;
use crate::worker::jobs::tracker::{State, Tracker};

/// Minimum time between checks of a growing batch, so that a trickle of jobs doesn't cause one
/// each.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Engines can't list a single group's jobs, so we examine the oldest that wait in any group.
const WAITING_JOBS_EXAMINED: i64 = 100;
const WAITING_BYTES_EXAMINED: i64 = 1 << 20;

/// A job that was ready this long before its claim came from a backlog. Times are whole seconds, so
/// a difference of one second proves nothing.
const BACKLOG_AGE: Duration = Duration::from_secs(2);

/// Whether a job can afford to wait for its batch to fill.
pub(super) fn can_wait<E: Engine>(claimed: &ClaimedJob, queue: &Queue<E>, wait: Duration) -> bool {
    // A crash would kill a waiting last attempt untried. The exception is a handle that allows only
    // one attempt: every job is a last attempt there, so `wait` would have no effect.
    if claimed.is_last_attempt() && queue.settings.max_attempts > 1 {
        return false;
    }
    let job = &claimed.job;
    // A suspect holds a lock that other suspects are waiting for.
    if job.has_lapsed() {
        return false;
    }
    let Some((expiry, now)) = job.expiry_time().zip(job.claim_time()) else {
        return true;
    };
    // Leave at least half of the time to the handler. The claim's time is rounded down to a second.
    let remaining = expiry.duration_since(now).unwrap_or_default();
    remaining.saturating_sub(SECOND) / 2 > wait
}

/// After a claim that came up short, starts the batch if it can't grow. Never returns.
pub(super) async fn start_when_blocked<E: Engine>(tracker: &Tracker<E>, short_claim: &Notify) {
    loop {
        short_claim.notified().await;
        let Some((batch, deadline)) = tracker.read(State::filling_batch) else {
            continue;
        };
        let jobs = Vec::from_iter(batch.into_iter().map(|job| Arc::clone(&job.job)));
        if !jobs.iter().any(|job| job.has_policy) {
            sleep(CHECK_INTERVAL).await;
            continue;
        }
        if tracker.read(State::has_acks) {
            // The previous batch is about to make room, so look again afterwards.
            short_claim.notify_one();
            sleep(CHECK_INTERVAL / 10).await;
            continue;
        }
        let remaining = deadline.saturating_sub(tracker.uptime());
        if reads::read(tracker, |queue| is_blocked(queue, jobs, remaining)).await != Some(true) {
            sleep(CHECK_INTERVAL).await;
            continue;
        }
        tracker.update(|state| {
            // The batch may have started during the read, and another begun to fill.
            if state.filling_batch().is_some_and(|(_, at)| at == deadline) {
                state.close_batch(tracker.uptime());
            }
        });
    }
}

async fn is_blocked<E: Engine>(
    queue: Queue<E>,
    batch: Vec<Arc<Job>>,
    remaining: Duration,
) -> Result<bool> {
    let engine = queue.engine_if_open()?;
    let name = &**queue.shared_name();
    let policy = queue.policy().await?;
    if !policy.is_limited() && policy.group_limit.is_none() {
        return Ok(false);
    }

    let counts = engine
        .count_jobs(&[name], policy.limit.unwrap_or(1))
        .await?;
    let counts = counts.into_iter().next().unwrap_or_default();
    if policy.limit.is_some_and(|limit| counts.processing >= limit) {
        return Ok(true);
    }
    if policy.has_rate() {
        // A rate hands out jobs gradually, so it only blocks if the next one would come too late.
        let next_claim = engine.next_ready(name).await?;
        if next_claim.is_some_and(|next| next <= remaining) {
            return Ok(false);
        }
        if policy.rate.is_some() && counts.ready > 0 {
            return Ok(true);
        }
    }

    let groups = FxHashSet::from_iter(batch.iter().filter_map(|job| job.group.as_ref()));
    if groups.is_empty() {
        return Ok(false);
    }
    let now = queue.store().now().await?;
    let waiting = engine
        .list_policy_jobs(
            name,
            PolicyList::Waiting,
            JobList::START,
            WAITING_JOBS_EXAMINED,
            WAITING_BYTES_EXAMINED,
        )
        .await?;
    // Other groups can crowd ours out of a full sample. In that case, assume that a group with a
    // backlog has more jobs, rather than delay each of them by a whole `wait`.
    let bytes: usize = waiting.iter().map(Job::page_bytes).sum();
    let is_sample_full = i64::try_from(waiting.len()) == Ok(WAITING_JOBS_EXAMINED)
        || i64::try_from(bytes).unwrap_or(i64::MAX) >= WAITING_BYTES_EXAMINED;
    let is_from_backlog = |job: &Arc<Job>| job.group.is_some() && queue_time(job) >= BACKLOG_AGE;
    if is_sample_full && batch.iter().any(is_from_backlog) {
        return Ok(true);
    }
    let is_behind_batch = |job: &Job| {
        job.group
            .as_ref()
            .is_some_and(|group| groups.contains(group))
    };
    Ok(waiting
        .iter()
        .any(|job| job.run_time() <= now && is_behind_batch(job)))
}
