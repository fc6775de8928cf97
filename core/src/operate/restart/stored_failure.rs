//! Finding the stored failure that keeps a workflow from succeeding, however often it runs.

use super::live::is_retrying;
use crate::engine::{Job, JobState, Step, StepKind};

/// How the text of every `CallError` starts.
const CALL_ERROR: &str = "the child job";

fn mention(step: &Step) -> String {
    format!("step {:?}", step.name)
}

/// Returns a workflow's error up to any `CallError`, which may name a child's step.
fn own_part(error: &str) -> &str {
    error.split(CALL_ERROR).next().unwrap_or(error)
}

/// Makes an error name the step that was left unfinished, in a place where [`suspected_failure`] finds it.
pub(crate) fn with_unfinished_step(error: String, name: &str) -> String {
    let step = format!("step {name:?}");
    if own_part(&error).contains(&step) {
        error
    } else if error.contains(CALL_ERROR) {
        format!("({step} is unfinished) {error}")
    } else {
        format!("{error} ({step} is unfinished)")
    }
}

/// Returns a dead job's last stored step if that is a failed `try_step`, or else the one that its error names.
#[must_use]
pub fn failed_step<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let error = job.last_error.as_deref().unwrap_or_default();
    let is_named = |step: &&Step| error.contains(&mention(step));
    let is_failed = |step: &&Step| step.kind == StepKind::Failed;
    let last = (steps.iter()).rfind(|step| step.kind != StepKind::Compensation);
    (last.filter(is_failed)).or_else(|| steps.iter().filter(is_failed).rfind(is_named))
}

/// Returns the failed `try_step`, `call` or `join`, or the timed-out wait, that the job's error may come from. There
/// is none if the handler has gone on to another step, and failed in that.
#[must_use]
pub fn suspected_failure<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let has_failed = job.state == JobState::Dead || is_retrying(job);
    let error = job.last_error.as_deref().filter(|_| has_failed)?;
    let last = steps.last().filter(|last| last.ended_at.is_some())?;
    let step = if last.was_unsuccessful() {
        last
    } else {
        failed_step(job, steps)?
    };
    let others = own_part(error).replace(&mention(step), "");
    (!others.contains("step \"")).then_some(step)
}

/// Like [`suspected_failure`], but only if the error shows that the handler passes that failure on.
#[must_use]
pub fn replayed_failure<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let error = job.last_error.as_deref()?;
    let is_passed_on = |step: &&Step| {
        error.contains(&mention(step)) || step.kind == StepKind::Join && error.contains(CALL_ERROR)
    };
    suspected_failure(job, steps).filter(is_passed_on)
}
