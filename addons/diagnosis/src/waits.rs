//! Describing suspended workflows in lists and counts.

use alkstore::{Job, QueueStats, Step, StepKind};

use crate::outages;
use crate::output::{duration, truncate};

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

/// Returns `true` if any queue has suspended workflows.
pub fn are_used(queues: &[QueueStats]) -> bool {
    queues.iter().any(|queue| queue.suspended.at_least > 0)
}
