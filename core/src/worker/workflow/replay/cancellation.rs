//! Replaying a cancellation, possibly with a newer version of the handler.
//!
//! The clean-up is whatever code follows the cancelled wait, so a deploy that changes the waits can
//! bypass it. If the handler no longer reaches a wait that is stored as cancelled, we fail the
//! attempt, and the workflow can be requeued once the code is fixed.
//!
//! If a newly added wait is cancelled before the steps that need undoing, we only log a warning.
//! That looks exactly like a deploy that removed those steps, where the clean-up must still run.

use super::{ReplayState, State, failure};
use crate::engine::{StepKind, locked};
use crate::worker::Failure;

/// Keeps the log line short, even if a loop with thousands of steps was skipped.
const MAX_LOGGED_STEPS: usize = 10;

impl ReplayState {
    /// Returns the error of a wait that has just been stored as cancelled.
    pub(crate) fn record_cancellation(&self, name: &str) -> Failure {
        locked(&self.state).cancel(name)
    }

    /// Returns whether a request would end a wait now.
    pub(crate) fn hears_requests(&self) -> bool {
        let state = locked(&self.state);
        let was_cancelled = state.cancelled_wait.is_some() || state.returned_cancellation.is_some();
        state.phase.hears_requests() && !was_cancelled
    }

    pub(crate) fn is_cleaning_up(&self) -> bool {
        locked(&self.state).returned_cancellation.is_some()
    }

    /// Returns the first steps that a cancelled workflow has skipped: stored ones that the handler
    /// never reached, and failed ones that it ignored.
    pub(crate) fn skipped_after_cancellation(&self) -> Vec<String> {
        let state = locked(&self.state);
        if state.returned_cancellation.is_none() {
            return Vec::new();
        }
        let unreached = state
            .names
            .iter()
            .filter(|(_, entry)| entry.kind != StepKind::Sleep && !entry.stored.is_empty());
        let skipped = state
            .sequences
            .unfinished()
            .iter()
            .chain(unreached.map(|(name, _)| name));
        skipped.take(MAX_LOGGED_STEPS).cloned().collect()
    }
}

impl State {
    pub(super) fn cancel(&mut self, name: &str) -> Failure {
        self.cancelled_wait = None;
        let cancellation = failure(name, &"the workflow was cancelled").into_cancelled();
        self.returned_cancellation.insert(cancellation).clone()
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
