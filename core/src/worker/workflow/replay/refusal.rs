//! The errors with which a handler is refused. See [`rules::strict`](crate::worker::workflow::rules::strict).

use std::time::Duration;

use super::{Halt, ReplayState, StepError};
use crate::engine::{JobError, locked};
use crate::worker::Failure;

pub(crate) const GUARD: &str =
    "guard a new step with `is_new`, and a removed or renamed one with `will_replay`";

impl ReplayState {
    /// Refuses a new step if the handler should be retrying a failed one, which a deploy may have renamed.
    pub(crate) fn check_retried_step(&self, reached: impl Fn() -> String) -> Result<(), StepError> {
        let Some(retried) = locked(&self.state).unreplayed.retried.first().cloned() else {
            return Ok(());
        };
        let problem = format!(
            "it {} instead of trying step {retried:?} again, which may have taken effect",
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
        let error = format!(
            "{}: {problem}. Either a deploy changed the handler, or it depends on something that it read \
             outside a step; {remedy}",
            JobError::REFUSED_CHANGE
        );
        self.halt(Halt::Refuse(Failure::retry_after(delay, error)))
    }

    /// Refuses a handler that can't decode a stored value. `error` comes last, because logs omit its cause.
    pub(crate) fn refuse_value(&self, name: &str, error: &Failure) -> StepError {
        let problem = format!("the stored value of {name:?} has another type");
        let remedy = format!("use a type that also decodes the stored value ({error})");
        self.refuse(&problem, &remedy)
    }
}
