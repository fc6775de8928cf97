//! The errors with which a handler is refused. See [`rules::strict`](crate::worker::workflow::rules::strict).

use std::time::Duration;

use super::{Halt, NameEntry, ReplayState, State, StepError, StepGuard};
use crate::engine::{JobError, locked};
use crate::operate::retried_step::{
    INSERTED, RETRIED, SUMMARY, UNFINISHED, UNFINISHED_TOO, fit_for_history, retried_steps,
    with_summary,
};
use crate::worker::Failure;

pub(crate) const GUARD: &str =
    "guard a new step with `is_new`, and a removed or renamed one with `will_replay`";

/// How many unfinished steps an error names. More than that come from a loop, which renames all of them or none.
const MAX_NAMED: usize = 8;

/// Appends the further steps that the next attempt must retry.
fn name_further<'n>(error: String, names: impl IntoIterator<Item = &'n String>) -> String {
    let names = names.into_iter().take(MAX_NAMED - 1);
    names.fold(error, |error, name| {
        error + UNFINISHED_TOO.0 + name + UNFINISHED_TOO.1
    })
}

impl State {
    /// Notes that the handler knows of this name, so it hasn't renamed that step by mistake.
    pub(super) fn acknowledge(&mut self, name: &str) {
        (self.unreplayed.retried).retain(|retried| *retried != format!("{name:?}"));
    }

    /// Returns the steps that may have taken effect in this attempt, but aren't stored.
    fn unstored(&self) -> impl Iterator<Item = &String> {
        (self.begun.iter()).filter(|name| !self.names.contains_key(*name))
    }

    /// Makes sure that the next attempt finds the step to retry in this one's error, even if that was reworded,
    /// or comes from a panic or the run limit.
    pub(super) fn name_retried_step(&self, error: String) -> String {
        fit_for_history(self.with_retried_steps(error))
    }

    fn with_retried_steps(&self, error: String) -> String {
        let unfinished = self.sequences.unfinished();
        let quoted = |name: &String| format!("{name:?}");
        let unstored = self.unstored().filter(|name| !self.is_inserted(name));
        let mut retried = Vec::from_iter(unstored.map(quoted));
        if unfinished
            .first()
            .is_some_and(|name| self.is_inserted(name))
        {
            return name_further(error + INSERTED, &retried);
        }
        retried.extend(self.unreplayed.retried.iter().cloned());
        let named = retried_steps(&error, &[]);
        let Some((first, others)) = retried.split_first() else {
            // The error may come from a child, whose steps the next attempt mustn't expect.
            let is_own = |named: &String| unfinished.iter().any(|name| quoted(name) == *named);
            let is_marked = error.ends_with(UNFINISHED.1)
                || error.ends_with(UNFINISHED_TOO.1)
                || error.starts_with(SUMMARY.0);
            let is_foreign = is_marked && !named.iter().all(is_own);
            return if is_foreign {
                with_summary(&error, &[])
            } else {
                error
            };
        };
        if !named.is_empty() && named.iter().all(|name| retried.contains(name)) {
            return name_further(error, retried.iter().filter(|name| !named.contains(name)));
        }
        if error.starts_with(SUMMARY.0) {
            return with_summary(&error, &retried[..retried.len().min(MAX_NAMED)]);
        }
        name_further([&error, UNFINISHED.0, first, UNFINISHED.1].concat(), others)
    }
}

impl ReplayState {
    /// Stops expecting the step that failed last, if this call is that step or may come before it. That includes
    /// a stored call, because an inserted wait doesn't clear the job's error until it ends.
    pub(crate) fn note_call(&self, step: &StepGuard<'_>) {
        let state = &mut *locked(&self.state);
        state.acknowledge(step.name);
        let is_waiting =
            |known: &NameEntry| known.stored.iter().any(|stored| stored.ended_at.is_none());
        let is_first = match state.names.get(step.name) {
            // Only an inserted wait can have begun after the failure. But a branch may be its sibling.
            Some(known) => {
                is_waiting(known) && (step.branch.is_none() || state.is_inserted(step.name))
            }
            None => state.is_inserted(step.name),
        };
        if is_first {
            state.unreplayed.retried.clear();
        }
    }

    /// Notes that the body of a step with external effects is about to run.
    pub(crate) fn note_body(&self, name: &str) {
        locked(&self.state).begun.push(name.to_owned());
    }

    /// Returns the error that names such a step, for an attempt that is released instead of failing.
    pub(crate) fn cut_off_error(&self) -> Option<String> {
        let state = locked(&self.state);
        state.unstored().next()?;
        Some(state.name_retried_step("the attempt was interrupted".to_owned()))
    }

    /// Refuses a new step if the handler should be retrying a failed one, which a deploy may have renamed.
    pub(crate) fn check_retried_step(&self, reached: impl Fn() -> String) -> Result<(), StepError> {
        let Some(retried) = locked(&self.state).unreplayed.retried.first().cloned() else {
            return Ok(());
        };
        let problem = format!(
            "it {} instead of trying step {retried} again, which may have taken effect",
            reached()
        );
        let remedy = format!("{GUARD}; to fall back after a failure, use `try_step`");
        Err(self.refuse(&problem, &remedy))
    }

    /// Handles a stored failure that a plain step has found. It would end a workflow that had carried on.
    pub(crate) fn refuse_failure(&self, name: &str, failure: Failure) -> StepError {
        if failure.is_cancelled() {
            return failure.into();
        }
        let problem = format!("{name:?} is stored as a `try_step` that has failed");
        let remedy = "keep the `try_step` for the workflows in which `will_replay` finds it";
        self.refuse(&problem, remedy)
    }

    /// Halts instead of returning an error, which the handler could turn into a rollback.
    pub(crate) fn refuse(&self, problem: &str, remedy: &str) -> StepError {
        self.refuse_for(Duration::ZERO, problem, remedy)
    }

    /// Like [`ReplayState::refuse`], but the next try waits for at least `delay`.
    pub(crate) fn refuse_for(&self, delay: Duration, problem: &str, remedy: &str) -> StepError {
        let mut error = format!(
            "{}: {problem}. Either a deploy changed the handler, or it depends on something that it read \
             outside a step; {remedy}",
            JobError::REFUSED_CHANGE
        );
        let retried = {
            let state = locked(&self.state);
            // The handler may have reached some of these steps, but they haven't run.
            match state.has_progressed {
                false => state.retried_at_start.clone(),
                true => state.unreplayed.retried.clone(),
            }
        };
        if let Some((first, others)) = retried.split_first() {
            error = name_further(error + RETRIED + first, others);
        }
        self.halt(Halt::Refuse(Failure::retry_after(delay, error)))
    }

    /// Refuses a handler that can't decode a stored value. `error` comes last, because logs omit its cause.
    pub(crate) fn refuse_value(&self, name: &str, error: &Failure) -> StepError {
        let problem = format!("the stored value of {name:?} has another type");
        let remedy = format!("use a type that also decodes the stored value ({error})");
        self.refuse(&problem, &remedy)
    }
}
