//! Describing suspended workflows in lists and counts.

use alkstore::{BoxedStore, Count, Job, JobState, QueueStats, Step, StepKind, WaitFilter};

use crate::output::{duration, truncate};
use crate::{Result, label, outages};

/// The most workflows per queue that are read to make a count exact.
const MAX_RECOUNTED: usize = 100;

/// Says what a workflow is waiting for, and how long it has waited.
pub fn describe(wait: &Step, now: i64) -> String {
    let kind = if outages::is_polling(wait) {
        "poll"
    } else {
        wait.kind.name()
    };
    let what = format!("{kind} \"{}\"", truncate(&wait.name, 60));
    match wait.suspended_at {
        Some(since) => format!(
            "{what}, {} so far",
            duration(now.saturating_sub(since).max(0))
        ),
        None => what,
    }
}

/// Returns `true` if the wait's deadline is a timeout, rather than its normal end.
pub fn can_time_out(wait: &Step) -> bool {
    matches!(wait.kind, StepKind::Signal | StepKind::Join)
}

/// Says when a job that isn't due yet will run.
pub fn due_in(job: &Job, wait: Option<&Step>, now: i64) -> String {
    let left = duration(job.run_at.saturating_sub(now));
    if wait.is_some_and(can_time_out) {
        format!("times out in {left}")
    } else {
        format!("in {left}")
    }
}

/// Counts the delayed jobs that aren't suspended workflows. The result is a lower bound if some of
/// the workflows may have been counted as ready or waiting instead.
pub fn only_delayed(queue: &QueueStats) -> Count {
    let delayed = queue.delayed.at_least;
    let suspended = queue.suspended.at_least;
    let elsewhere = queue.ready.at_least + queue.waiting.at_least;
    Count {
        at_least: delayed.saturating_sub(suspended),
        is_more: queue.delayed.is_more || (delayed > 0 && suspended > 0 && elsewhere > 0),
    }
}

/// Like [`only_delayed`], but exact for queues with few suspended workflows.
pub async fn count_delayed(
    store: &BoxedStore,
    queues: &[QueueStats],
    now: i64,
) -> Result<Vec<Count>> {
    let mut counts = Vec::new();
    for stats in queues {
        let mut count = only_delayed(stats);
        if count.is_more && !stats.delayed.is_more {
            let queue = label::queue(store, &label::from_stats(stats))?;
            let page = queue
                .suspended(WaitFilter::default(), None, MAX_RECOUNTED)
                .await?;
            if page.next.is_none() {
                count = stats.delayed;
                for job in page.jobs {
                    let is_delayed = job.state == JobState::Pending && job.run_at > now;
                    count.at_least = count.at_least.saturating_sub(is_delayed.into());
                }
            }
        }
        counts.push(count);
    }
    Ok(counts)
}

/// Returns `true` if a list of queues needs the column for suspended workflows.
pub fn are_used(queues: &[QueueStats]) -> bool {
    queues.iter().any(|queue| queue.suspended.at_least > 0)
}
