//! The errors with which a handler is refused. See [`rules::strict`](crate::worker::workflow::rules::strict).

use std::time::Duration;

use super::{Halt, ReplayState, StepError};
use crate::engine::JobError;
use crate::worker::Failure;

impl ReplayState {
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
