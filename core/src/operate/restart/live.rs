//! Restarting a workflow that is still retrying, although each attempt only replays a stored failure.
//!
//! With `retry_for`, it would take a day or more to die. Its steps can only change under a claim, so a plan
//! stays accurate for as long as the job's claim count is the same.

use std::slice::from_ref;

use super::RestartError;
use crate::engine::{Engine, ForgetSteps, Job, JobState, Step};
use crate::error::Result;
use crate::queue::Queue;

/// Returns whether the job is live and unclaimed, and its last attempt has failed.
pub(crate) fn is_retrying(job: &Job) -> bool {
    // A snooze keeps the last error, but was claimed after that error was recorded.
    let is_snoozed = job
        .errors
        .last()
        .is_some_and(|last| job.claimed_at > Some(last.at));
    !is_snoozed
        && matches!(job.state, JobState::Pending | JobState::Waiting)
        && job.attempts > 0
        && job.last_error.is_some()
}

/// Returns whether a live workflow may forget these last steps.
pub(super) fn may_forget(steps: &[Step]) -> bool {
    matches!(steps, [step] if step.ended_at.is_some() && step.was_unsuccessful())
}

pub(super) async fn restart<E: Engine>(
    queue: &Queue<E>,
    planned: &Job,
    steps: ForgetSteps<'_>,
) -> Result<Result<i64, RestartError>> {
    let mut tx = queue.store().begin_store_tx().await?;
    let job = tx.lock_job(steps.queue, planned.id).await?;
    if !job.is_some_and(|job| is_retrying(&job) && job.claims == planned.claims) {
        return tx.rollback().await.map(|()| Err(RestartError::NotDead));
    }
    tx.run(async |engine, scope| engine.forget_steps(scope, steps).await)
        .await?;
    tx.commit().await?;
    // If this fails, the step is tried when the backoff ends.
    queue
        .engine_if_open()?
        .run_unchanged_now(steps.queue, from_ref(planned))
        .await
        .ok();
    Ok(Ok(planned.id))
}
