//! Restarting a workflow that is still retrying, although each attempt only replays a stored failure.
//!
//! With `retry_for`, it would take a day or more to die. Its steps can only change under a claim, so a plan
//! stays accurate for as long as the job's claim count is the same.

use std::slice::from_ref;

use super::RestartError;
use super::stored_failure::{last_results, suspected_failure};
use crate::engine::{Engine, ForgetSteps, Job, JobState, RunAddress, Scope, Step};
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
pub(super) fn may_forget(job: &Job, forgotten: &[Step]) -> bool {
    last_results(forgotten).len() == forgotten.len() && suspected_failure(job, forgotten).is_some()
}

/// Returns `false` if the job's parent or follow-up has stopped waiting for it, for example after a timeout.
pub(super) async fn is_still_wanted<E: Engine>(queue: &Queue<E>, job: &Job) -> Result<bool> {
    let Some(id) = job.member_of else {
        return Ok(job.has_known_past());
    };
    let Some(fan_in) = queue.store().fan_in(id).await? else {
        return Ok(false);
    };
    let engine = queue.engine_if_open()?;
    Ok(match fan_in.run_id {
        Some(parent) => {
            let joins = engine.outline_run(Scope::AutoCommit, parent).await?;
            let is_open = |join: &Step| join.fan_in == Some(id) && join.ended_at.is_none();
            // A parent that expires during the join leaves it open.
            joins.iter().any(is_open) && is_live(engine, &fan_in.queue, parent).await?
        }
        None => {
            let follow_up = engine
                .find_job(Scope::AutoCommit, &fan_in.queue, fan_in.job)
                .await?;
            follow_up.is_some_and(|job| job.fan_in == Some(id) && job.state == JobState::Waiting)
        }
    })
}

async fn is_live<E: Engine>(engine: &E, queue: &str, run_id: i64) -> Result<bool> {
    let ids = engine.locate_run(Scope::AutoCommit, queue, RunAddress::Id(run_id));
    let Some(ids) = ids.await? else {
        return Ok(false);
    };
    let job = engine.find_job(Scope::AutoCommit, queue, ids.job).await?;
    Ok(job.is_some_and(|job| job.state != JobState::Dead && !job.state.is_kept()))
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
