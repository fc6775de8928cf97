//! Recognizing the restarts that need no review. See [`Restart::only_retries`](super::Restart::only_retries).
//!
//! Nobody may have moved on without the workflow. For a job with a unique key, that means that the key
//! wasn't used again, which the engine remembers. For any other job it means that no parent or fan-in has seen
//! it die, which the failed step records.
//!
//! A requeue erases both facts: the new job takes the key, and is nobody's member. So we only trust a
//! requeued job if it has the [`STANDALONE`] header, which a requeue adds while it can still tell.

use serde::Deserialize;

use super::live::is_still_wanted;
use super::risks::died_of;
use super::stored_failure::{last_results, names_any};
use crate::engine::{Engine, Job, JobState, RunFilter, Scope, Step, StepKind};
use crate::error::Result;
use crate::headers::{Headers, STANDALONE};
use crate::queue::Queue;

/// The parts of a failed step's value that matter here.
#[derive(Deserialize)]
struct Failed {
    #[serde(default)]
    is_standalone: bool,
    #[serde(default)]
    has_key: bool,
}

impl Job {
    /// Returns `false` if a requeue may have hidden that others have moved on without this job.
    pub(crate) fn has_known_past(&self) -> bool {
        let id = self.run_or_own_id();
        id == self.id || self.headers.get(STANDALONE) == Some(&id.to_string())
    }

    /// Returns the headers for the job that replaces this dead one. `is_last_with_key` comes from
    /// [`RunFilter::LastWithKey`], and `is_standalone` from [`is_standalone`] if this is a restart.
    pub(crate) fn headers_after_requeue(
        &self,
        is_last_with_key: bool,
        is_standalone: bool,
    ) -> Headers {
        let is_known = match self.unique_key {
            // A plain job has its key's row too, while `unique_for` reserves it.
            Some(_) if self.run_id.is_none() || self.is_plain_requeue => false,
            Some(_) => is_last_with_key && self.has_known_past(),
            None => is_standalone || self.id != self.run_or_own_id() && self.has_known_past(),
        };
        let mut headers = self.headers.without(&[STANDALONE]);
        if is_known {
            headers.insert(STANDALONE, self.run_or_own_id().to_string());
        }
        headers
    }
}

/// Returns whether this step shows that the job was never a member, and hasn't lost a key.
pub(super) fn is_standalone(dead: &Job, step: &Step) -> bool {
    let failed = (step.kind == StepKind::Failed).then(|| step.value_as::<Failed>());
    let failed = failed.and_then(|failed| failed.ok().flatten());
    failed.is_some_and(|failed| failed.is_standalone && failed.has_key == dead.unique_key.is_some())
}

pub(super) async fn is_plain<E: Engine>(
    queue: &Queue<E>,
    job: &Job,
    kept: &[Step],
    forgotten: &[Step],
) -> Result<bool> {
    let failures = last_results(forgotten);
    let Some(step) = failures
        .first()
        .filter(|_| failures.len() == forgotten.len())
    else {
        return Ok(false);
    };
    // The handler may have ignored the failure, and then died for another reason.
    let is_named = names_any(job.last_error.as_deref().unwrap_or_default(), failures);
    let is_awaited = job.state != JobState::Dead
        && step.kind == StepKind::Failed
        && is_still_wanted(queue, job).await?;
    if !(is_named && died_of(job, kept, failures) && (is_awaited || is_standalone(job, step))) {
        return Ok(false);
    }
    let request = queue.store().cancel_requested_at(job.run_or_own_id());
    Ok(request.await?.is_none() && !may_have_duplicate(queue, job).await?)
}

/// A dead job frees its key, so the application may have sent the same work again.
async fn may_have_duplicate<E: Engine>(queue: &Queue<E>, job: &Job) -> Result<bool> {
    if job.unique_key.is_none() {
        return Ok(false);
    }
    if job.state != JobState::Dead {
        return Ok(!job.has_known_past());
    }
    let last = RunFilter::LastWithKey {
        queue: queue.shared_name(),
        ids: &[job.id],
    };
    let last = queue.engine_if_open()?.find_runs(Scope::AutoCommit, last);
    Ok(last.await?.is_empty() || !job.has_known_past())
}
