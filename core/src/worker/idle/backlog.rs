//! The jobs that are due, although a worker has found nothing to claim.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::engine::{Engine, Job, JobState, Pace, Scope};
use crate::error::Result;
use crate::queue::Queue;

/// Limits on how many jobs are read in each state. Waiting jobs have no index by time.
const MAX_JOBS: usize = 1000;
const MAX_BYTES: usize = 8 << 20;

/// Keeps a job that looks ready, but is locked, from causing a busy loop.
const MIN_RATE_DELAY: Duration = Duration::from_millis(100);
/// A policy may change, and its jobs may be cancelled, while we wait.
const MAX_RATE_DELAY: Duration = Duration::from_secs(5);

pub(super) async fn has_due_jobs<E: Engine>(queue: &Queue<E>) -> Result<bool> {
    has_due_jobs_outside(queue, &HashSet::new()).await
}

async fn has_due_jobs_outside<E: Engine>(
    queue: &Queue<E>,
    ignored_groups: &HashSet<String>,
) -> Result<bool> {
    let engine = queue.engine_if_open()?;
    let name = [&**queue.shared_name()];
    let counts = engine.count_jobs(&name, 1).await?.pop().unwrap_or_default();
    let grouped = engine
        .count_policy_jobs(&name, 1)
        .await?
        .pop()
        .unwrap_or_default();
    if counts.ready + counts.lapsed + grouped.opened > 0 {
        return Ok(true);
    }
    if grouped.waiting == 0 {
        return Ok(false);
    }
    let now = engine.read_clock(Scope::AutoCommit).await?;
    let page = queue
        .jobs_within(JobState::Waiting, None, MAX_JOBS, MAX_BYTES)
        .await?;
    // A waiting job without a group is a follow-up whose members haven't finished.
    let is_due = |job: &Job| {
        job.run_at <= now
            && job
                .group
                .as_ref()
                .is_some_and(|group| !ignored_groups.contains(group))
    };
    let may_hold_back =
        counts.is_paused || grouped.policy.is_limited() || grouped.unclaimed_s.is_some();
    Ok(page.next.is_some() && may_hold_back || page.jobs.iter().any(is_due))
}

/// Returns the groups that have no room, for example because their first jobs are backing off.
async fn full_groups<E: Engine>(
    queue: &Queue<E>,
    group_limit: Option<i64>,
) -> Result<HashSet<String>> {
    let Some(limit) = group_limit else {
        return Ok(HashSet::new());
    };
    let mut open = HashMap::<String, i64>::new();
    for state in [JobState::Pending, JobState::Processing] {
        let page = queue.jobs_within(state, None, MAX_JOBS, MAX_BYTES).await?;
        for group in page.jobs.into_iter().filter_map(|job| job.group) {
            *open.entry(group).or_default() += 1;
        }
    }
    open.retain(|_, jobs| *jobs >= limit);
    Ok(open.into_keys().collect())
}

/// Returns when to look again, if a rate is holding back some of these queues' jobs.
pub(super) async fn rate_delay<E: Engine>(queues: &[Queue<E>]) -> Result<Option<Duration>> {
    for queue in queues {
        let policy = queue.policy().await?;
        let paces = [Pace::of(&policy), Pace::of_groups(&policy)]
            .into_iter()
            .flatten();
        let Some(longest_us) = paces.map(|pace| pace.interval_us + pace.tolerance_us).max() else {
            continue;
        };
        // A longer wait is for something else, such as the backoff of a job that blocks its group.
        let longest = Duration::from_micros(longest_us.unsigned_abs()) + MIN_RATE_DELAY;
        let next = queue
            .engine_if_open()?
            .next_ready(queue.shared_name())
            .await?;
        if let Some(next) = next.filter(|next| *next <= longest)
            && !is_blocked(queue, policy.limit).await?
            && has_due_jobs_outside(queue, &full_groups(queue, policy.group_limit).await?).await?
        {
            return Ok(Some(next.clamp(MIN_RATE_DELAY, MAX_RATE_DELAY)));
        }
    }
    Ok(None)
}

/// Returns whether the queue is paused, or other processes hold all the jobs that its limit allows.
async fn is_blocked<E: Engine>(queue: &Queue<E>, limit: Option<i64>) -> Result<bool> {
    let name = [&**queue.shared_name()];
    let counts = queue
        .engine_if_open()?
        .count_jobs(&name, limit.unwrap_or(0))
        .await?
        .pop()
        .unwrap_or_default();
    Ok(counts.is_paused || limit.is_some_and(|limit| counts.processing >= limit))
}
