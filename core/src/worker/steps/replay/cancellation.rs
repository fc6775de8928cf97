//! Replaying a cancellation, possibly with a newer version of the handler.
//!
//! The clean-up is whatever code follows the cancelled wait, so a deploy that changes the waits can
//! bypass it. We fail the attempt in that case. The workflow keeps its steps and its cancellation,
//! and can be requeued once the handler is fixed.

use super::{ReplayState, State, failure};
use crate::engine::{Step, StepKind, locked};
use crate::worker::Failure;

impl ReplayState {
    /// Returns the error of a wait that has just been stored as cancelled.
    pub(crate) fn record_cancellation(&self, name: &str) -> Failure {
        locked(&self.state).cancel(name)
    }

    /// Fails if the wait that is about to be cancelled seems to have been added before steps that
    /// already ran. The code after that wait wouldn't undo them.
    ///
    /// Either sign alone is harmless: a renamed wait leaves an unfinished entry unreplayed, and a
    /// removed step leaves a completed one.
    pub(crate) fn check_can_cancel(&self) -> Result<(), String> {
        let state = locked(&self.state);
        let unreplayed = || state.names.values().flat_map(|entry| &entry.stored);
        let completed = unreplayed().find(|step| step.ended_at.is_some() && has_effects(step));
        let unfinished = unreplayed().find(|step| step.ended_at.is_none());
        match completed.zip(unfinished) {
            Some((completed, unfinished)) => Err(format!(
                "cancelling here could skip the clean-up for {:?}, which the handler hasn't reached; \
                 the workflow was waiting at {:?}, so run it with the code that it started with",
                completed.name, unfinished.name
            )),
            None => Ok(()),
        }
    }
}

fn has_effects(step: &Step) -> bool {
    step.kind != StepKind::Sleep
}

impl State {
    pub(super) fn cancel(&mut self, name: &str) -> Failure {
        self.cancelled_wait = None;
        self.has_returned_cancellation = true;
        failure(name, &"the workflow was cancelled").into_cancelled()
    }

    /// Fails until the handler has reached the wait that is stored as cancelled, if there is one. A
    /// handler without that wait would carry on as if the workflow had never been cancelled.
    pub(super) fn check_cancellation_reached(&self) -> Result<(), String> {
        match &self.cancelled_wait {
            Some(wait) => Err(format!(
                "the workflow was cancelled at {wait:?}, so the handler must reach that wait before it does anything new"
            )),
            None => Ok(()),
        }
    }
}
