//! Keeping jobs from their handler because of a cancellation request or a saga's state. See
//! [`crate::saga::claims`].

use std::sync::Arc;

use super::gate;
use crate::engine::Engine;
use crate::saga::STILL_OWES;
use crate::saga::rollback::Cause;
use crate::saga::rules::OnClaim;
use crate::worker::Failure;
use crate::worker::jobs::claimed::{ClaimedJob, Verdict};
use crate::worker::jobs::tracker::Tracker;

/// Whether a handler can call steps, and so reach a saga's pivot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Steps {
    Available,
    Unavailable,
}

/// Returns the jobs that may go on to the handler, and hands the others to the completer.
pub(super) async fn screen<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
    steps: Steps,
) -> Vec<Arc<ClaimedJob>> {
    let mut admitted = Vec::new();
    for job in jobs {
        if !job.job.needs_screening() {
            admitted.push(Arc::clone(job));
        } else if gate::pass(tracker, job).await {
            match verdict(tracker, job, steps).await {
                Some(verdict) => tracker.finish(job, verdict),
                None => admitted.push(Arc::clone(job)),
            }
        }
    }
    admitted
}

async fn verdict<E: Engine>(
    tracker: &Tracker<E>,
    job: &ClaimedJob,
    steps: Steps,
) -> Option<Verdict> {
    let screen = || tracker.shared.store.screen(&job.job);
    Some(match tracker.retry_while_leased(job, screen).await {
        // Its ack would be refused, so don't let it have any effect.
        Ok(OnClaim::Run) if steps == Steps::Unavailable && job.job.phase().owes() => {
            Verdict::Returned(Err(STILL_OWES.into()))
        }
        Ok(OnClaim::Run) => return None,
        Ok(OnClaim::RollBack) => Verdict::RolledBack(Cause::Cancelled),
        Ok(OnClaim::Cancel) => Verdict::Cancelled,
        Err(error) => Verdict::Returned(Err(Failure::interrupted(&error))),
    })
}
