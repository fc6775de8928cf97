//! Replaying a cancellation, possibly with a newer version of the handler.
//!
//! The clean-up is whatever code follows the cancelled wait. A deploy that moves a stored wait before
//! other stored steps can bypass it without starting anything new, so the worker logs what was skipped.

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
        let was_cancelled = state.has_cancelled_wait || state.returned_cancellation.is_some();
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
        let cancellation = failure(name, &"the workflow was cancelled").into_cancelled();
        self.returned_cancellation.insert(cancellation).clone()
    }
}
