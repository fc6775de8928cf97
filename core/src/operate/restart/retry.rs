//! Recognizing the restarts that need no review. See [`Restart::only_retries`](super::Restart::only_retries).

use serde::Deserialize;

use super::risks::died_of;
use crate::engine::{Engine, Job, RunFilter, Scope, Step, StepKind};
use crate::error::Result;
use crate::queue::Queue;

/// The parts of a failed step's value that matter here.
#[derive(Deserialize)]
struct Failed {
    #[serde(default)]
    is_standalone: bool,
}

pub(super) async fn is_plain<E: Engine>(
    queue: &Queue<E>,
    dead: &Job,
    forgotten: &[Step],
) -> Result<bool> {
    let [step] = forgotten else { return Ok(false) };
    let failed = step.value_as::<Failed>().ok().flatten();
    // The handler may have ignored the failure, and then died for another reason.
    let error = dead.last_error.as_deref().unwrap_or_default();
    let is_named = error.contains(&format!("step {:?}", step.name));
    let is_cause = step.kind == StepKind::Failed && is_named && died_of(dead, step);
    if !is_cause || !failed.is_some_and(|failed| failed.is_standalone) {
        return Ok(false);
    }
    let request = queue.store().cancel_requested_at(dead.run_or_own_id());
    Ok(request.await?.is_none() && !has_duplicate(queue, dead).await?)
}

/// A dead job frees its key, so the application may have sent the same work again.
async fn has_duplicate<E: Engine>(queue: &Queue<E>, dead: &Job) -> Result<bool> {
    let Some(key) = dead.unique_key.as_deref() else {
        return Ok(false);
    };
    let (engine, queue) = (queue.engine_if_open()?, &**queue.shared_name());
    // Look in the order in which a job moves, so that we can't miss it.
    if engine
        .find_unique(Scope::AutoCommit, queue, key)
        .await?
        .is_some()
    {
        return Ok(true);
    }
    let find = |filter| engine.find_runs(Scope::AutoCommit, filter);
    let others = find(RunFilter::DeadWithKey { queue, key }).await?;
    let kept = find(RunFilter::LatestKept { queue, key }).await?;
    Ok(others.iter().any(|id| *id != dead.id) || kept.iter().any(|id| *id > dead.run_or_own_id()))
}
