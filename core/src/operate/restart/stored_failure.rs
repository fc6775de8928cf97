//! Finding the stored failure that keeps a workflow from succeeding, however often it runs.

use std::collections::HashSet;
use std::slice::from_ref;

use super::live::is_retrying;
use crate::engine::{BranchId, Job, JobError, JobState, Step, StepKind};

/// How the text of every `CallError` starts.
const CALL_ERROR: &str = "the child job";

fn mention(step: &Step) -> String {
    format!("step {:?}", step.name)
}

/// Returns a workflow's error up to any `CallError`, which may name a child's step.
fn own_part(error: &str) -> &str {
    error.split(CALL_ERROR).next().unwrap_or(error)
}

/// What releases up to 0.1.9 stored in place of [`JobError::REFUSED_CHANGE`].
const FORMER_REFUSAL: &str = "`strict_steps` stopped the workflow";

/// Returns whether this workflow's own handler was refused, rather than a child's.
#[must_use]
pub fn is_refused_change(error: &str) -> bool {
    [JobError::REFUSED_CHANGE, FORMER_REFUSAL]
        .iter()
        .any(|refusal| own_part(error).contains(refusal))
}

/// Returns the unix second at which the workflow's handler was first refused, unless a step has completed or
/// failed since then.
#[must_use]
pub fn refused_since(job: &Job) -> Option<i64> {
    let is_refused = (job.last_error.as_deref()?).starts_with(JobError::REFUSED_CHANGE);
    is_refused.then(|| job.errors.last().map_or(job.created_at, |last| last.at))
}

/// Returns the step to name as the cause of the job's error. A restart begins at `first`, but the
/// error may come from a sibling that failed after it.
#[must_use]
pub fn blamed_step<'s>(job: &Job, steps: &'s [Step], first: &'s Step) -> &'s Step {
    let error = job.last_error.as_deref().unwrap_or_default();
    let mut siblings = steps
        .iter()
        .filter(|step| step.number >= first.number && step.failed_branch().is_some());
    siblings
        .find(|step| own_part(error).contains(&mention(step)))
        .unwrap_or(first)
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

/// Returns the last step. If that failed in a branch of `all`, also returns the siblings' failures
/// directly before it. None of these can have depended on another, so a restart can treat them as one.
pub(super) fn last_results(steps: &[Step]) -> &[Step] {
    let mut branches = steps.iter().rev().map_while(Step::failed_branch);
    let siblings = branches.next().map_or(0, |BranchId(all, position)| {
        let mut seen = HashSet::from([position]);
        let is_sibling = |other: &BranchId| other.0 == all && seen.insert(other.1);
        branches.take_while(is_sibling).count()
    });
    &steps[steps.len().saturating_sub(1 + siblings)..]
}

pub(super) fn names_any(error: &str, steps: &[Step]) -> bool {
    steps.iter().any(|step| error.contains(&mention(step)))
}

pub(super) fn names_other_step(error: &str, steps: &[Step]) -> bool {
    let without = |rest: String, step| rest.replace(&mention(step), "");
    (steps.iter().fold(error.to_owned(), without)).contains("step \"")
}

/// Returns a dead job's last stored step if that is a failed `try_step`, or else the one that its
/// error names. Of several branches that failed last, it returns the first.
#[must_use]
pub fn failed_step<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let error = job.last_error.as_deref().unwrap_or_default();
    let is_named = |step: &&Step| error.contains(&mention(step));
    let is_failed = |step: &&Step| step.kind == StepKind::Failed;
    let end = (steps.iter()).rposition(|step| step.kind != StepKind::Compensation);
    let last = last_results(&steps[..=end?]);
    // The error may come from a branch that failed before a sibling stored another step.
    let mut in_branches = steps.iter().filter(|step| step.failed_branch().is_some());
    let earlier = in_branches
        .find(is_named)
        .filter(|_| !names_any(error, last));
    (earlier.or(last.first().filter(is_failed)))
        .or_else(|| steps.iter().filter(is_failed).rfind(is_named))
}

/// Returns the failed `try_step`, `call` or `join`, or the timed-out wait, that the job's error may come from. There
/// is none if the handler has gone on to another step, and failed in that.
#[must_use]
pub fn suspected_failure<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    suspected_failures(job, steps)?.first()
}

fn suspected_failures<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s [Step]> {
    let has_failed = job.state == JobState::Dead || is_retrying(job);
    let error = job.last_error.as_deref().filter(|_| has_failed)?;
    let last = steps.last().filter(|last| last.ended_at.is_some())?;
    let results = last_results(steps);
    let suspects = match failed_step(job, steps) {
        Some(earlier)
            if earlier.failed_branch().is_some()
                && earlier.number < results[0].number
                && error.contains(&mention(earlier)) =>
        {
            from_ref(earlier)
        }
        _ if last.was_unsuccessful() => results,
        failed => from_ref(failed?),
    };
    (!names_other_step(own_part(error), suspects)).then_some(suspects)
}

/// Like [`suspected_failure`], but only if the error shows that the handler passes that failure on.
#[must_use]
pub fn replayed_failure<'s>(job: &Job, steps: &'s [Step]) -> Option<&'s Step> {
    let error = job.last_error.as_deref()?;
    let suspects = suspected_failures(job, steps)?;
    let first = suspects.first()?;
    let is_failed_call = first.kind == StepKind::Join && error.contains(CALL_ERROR);
    (is_failed_call || names_any(error, suspects)).then_some(first)
}
