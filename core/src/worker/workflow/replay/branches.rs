//! Telling which branch of `all` has called a step.

use std::thread::{self, ThreadId};

use super::{ReplayState, StepError, StepGuard};
use crate::engine::{BranchId, locked};
use crate::faults::FaultInjector;
use crate::saga::rules::{Ending, OnEnding};
use crate::worker::Failure;
use crate::worker::workflow::rules::order::BranchPositions;
use crate::worker::workflow::rules::{AllEnding, NextTry};

#[derive(Debug, Default)]
pub(super) struct Branches {
    polled: Option<Polled>,
    /// No step that the current `all`'s branches have called has a lower number.
    first_step: Option<i64>,
}

/// The branch that is being polled. A clone of the `Attempt` on another thread isn't part of it.
#[derive(Debug)]
struct Polled {
    thread: ThreadId,
    branch: BranchId,
    /// Whether it will never be ready, because it has halted or is between tries.
    has_stopped: bool,
}

/// A call of `all` in progress. Dropping it leaves the call unfinished.
pub(crate) struct AllGuard<'s> {
    replay: &'s ReplayState,
    number: usize,
}

impl Branches {
    pub(super) fn current(&self) -> Option<BranchId> {
        let polled = self.polled.as_ref()?;
        (polled.thread == thread::current().id()).then_some(polled.branch)
    }

    pub(super) fn note_step(&mut self, number: i64) {
        self.first_step = Some(self.first_step.map_or(number, |first| first.min(number)));
    }

    fn stop_current(&mut self) {
        if let (Some(_), Some(polled)) = (self.current(), &mut self.polled) {
            polled.has_stopped = true;
        }
    }
}

impl ReplayState {
    pub(crate) fn begin_all(&self, branches: usize) -> Result<AllGuard<'_>, StepError> {
        let state = &mut *locked(&self.state);
        if state.halt.is_some() {
            return Err(StepError::Halted);
        }
        let begun = state
            .sequences
            .begin_all(state.branches.current(), branches);
        Ok(AllGuard {
            replay: self,
            number: begun.map_err(|reason| format!("can't run `all`: {reason}"))?,
        })
    }

    /// Tells `all` to drop the caller's branch, if it is in one.
    pub(crate) fn halt_branch(&self) {
        (locked(&self.state).branches).stop_current();
    }
}

impl StepGuard<'_> {
    /// Before a branch's new step, lets its siblings replay what they can. That shows whether a
    /// stored step was skipped.
    ///
    /// It doesn't wait for a sibling that is blocked or queued, which may need this branch's mutex or place.
    pub(crate) async fn let_siblings_replay(&self) -> Result<(), StepError> {
        let Some(branch) = self.branch.filter(|_| self.novelty().is_some()) else {
            return Ok(());
        };
        let may_have_skipped = {
            let state = &mut *locked(&self.replay.state);
            state.sequences.catch_up(branch);
            state.unreplayed.has_steps()
        };
        if may_have_skipped {
            self.replay.branches_polled.notified().await;
        }
        if self.replay.has_halted() {
            Err(StepError::Halted)
        } else {
            Ok(())
        }
    }

    /// Returns whether this open step's branch must be dropped, so that `all` can look for a renamed step.
    pub(crate) fn must_await_check(&self) -> bool {
        let state = &mut *locked(&self.replay.state);
        self.branch.is_some()
            && state
                .sequences
                .must_await_check(self.is_stored(), &state.unreplayed)
    }

    /// Tells `all` to drop the step's branch until its next try, at this unix second. Returns
    /// `false` if no `all` is polling the step.
    pub(crate) fn stop_branch_until(&mut self, at: i64) -> bool {
        let (number, name) = (self.number(), self.name.to_owned());
        let state = &mut *locked(&self.replay.state);
        let Some(branch) = self
            .branch
            .filter(|_| self.branch == state.branches.current())
        else {
            return false;
        };
        state.branches.stop_current();
        state
            .sequences
            .await_try(branch, NextTry { at, number, name }, self.is_throttled);
        true
    }
}

impl AllGuard<'_> {
    /// Calls `poll`, whose steps then belong to the branch at this position. Also returns whether the branch has stopped.
    pub(crate) fn in_branch<T>(
        &self,
        position: usize,
        injector: Option<&FaultInjector>,
        poll: impl FnOnce() -> T,
    ) -> (T, bool) {
        let branch = BranchId(self.number, position);
        {
            let state = &mut *locked(&self.replay.state);
            state.branches.polled = Some(Polled {
                thread: thread::current().id(),
                branch,
                has_stopped: false,
            });
            injector.inspect(|injector| injector.set_step(state.sequences.running_step(branch)));
        }
        let result = poll();
        injector.inspect(|injector| injector.set_step(None));
        let polled = locked(&self.replay.state).branches.polled.take();
        (result, polled.is_some_and(|polled| polled.has_stopped))
    }

    pub(crate) fn end_branch(&self, position: usize, result: Result<(), Failure>) {
        let branch = BranchId(self.number, position);
        (locked(&self.replay.state).sequences).end_branch(branch, result);
    }

    /// Returns how many branches may be running now.
    pub(crate) fn places(&self, limit: usize) -> usize {
        let state = locked(&self.replay.state);
        let can_roll_back = state.phase.on_ending(Ending::PermanentFailure) == OnEnding::RollBack;
        match state.halt {
            Some(_) => 0,
            None => state
                .sequences
                .places(limit, can_roll_back, &state.unreplayed),
        }
    }

    /// Returns the steps that may need a new order, and the number of the step before the first of them.
    pub(crate) fn steps_to_sort(&self) -> Option<(BranchPositions, i64)> {
        let state = locked(&self.replay.state);
        let positions = state.sequences.steps_to_sort(&state.unreplayed);
        let positions = positions.filter(|_| state.halt.is_none())?;
        Some((positions.clone(), state.branches.first_step? - 1))
    }

    /// Resumes the steps in [`StepGuard::let_siblings_replay`].
    pub(crate) fn notify_polled(&self) {
        self.replay.branches_polled.notify_waiters();
    }

    /// Returns whether the attempt has halted or the check for renames has passed, and no step is left to wait for.
    /// Any other branch may be waiting for one that was dropped.
    pub(crate) fn is_drained(&self) -> bool {
        let state = locked(&self.replay.state);
        let has_passed = state.sequences.is_checking() && !state.unreplayed.has_steps();
        (state.halt.is_some() || has_passed) && !state.sequences.has_running_branch()
    }

    /// Returns how many steps are left to replay, if the check for renames is waiting for code outside the steps.
    pub(crate) fn awaited_steps(&self) -> Option<usize> {
        let state = locked(&self.replay.state);
        (state.sequences.is_checking() && !state.sequences.has_running_branch())
            .then(|| state.unreplayed.count())
    }

    pub(in crate::worker::workflow) fn end(self) -> AllEnding {
        let state = &mut *locked(&self.replay.state);
        state.sequences.end_all(state.halt.is_some())
    }
}

impl Drop for AllGuard<'_> {
    fn drop(&mut self) {
        let state = &mut *locked(&self.replay.state);
        // This does nothing after `end`.
        state.sequences.end_all(true);
        state.branches = Branches::default();
        if state.halt.is_some() {
            self.replay.halted.notify_one();
        }
    }
}
