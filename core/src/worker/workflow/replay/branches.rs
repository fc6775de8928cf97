//! Telling which branch of `all` has called a step, and holding back the branches' failed tries.

use std::thread::{self, ThreadId};
use std::time::Instant;

use super::{Halt, ReplayState, StepError, StepGuard};
use crate::engine::{BranchId, StepKind, locked};
use crate::faults::FaultInjector;
use crate::worker::Failure;
use crate::worker::workflow::retry::FailedTries;
use crate::worker::workflow::rules::strict::Novelty;
use crate::worker::workflow::rules::{AllEnding, NextTry};

#[derive(Debug, Default)]
pub(super) struct Branches {
    polled: Option<Polled>,
    failed_tries: Vec<FailedTry>,
}

/// The branch that is being polled. A clone of the `Attempt` on another thread isn't part of it.
#[derive(Debug)]
struct Polled {
    thread: ThreadId,
    branch: BranchId,
    stop: Option<BranchStop>,
}

/// Why a branch will never be ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BranchStop {
    Halted,
    BetweenTries,
}

/// A failed try that is stored once the other branches have ended. The step then comes after those that have succeeded
/// so far, so a restart from it doesn't repeat them.
#[derive(Debug)]
pub(crate) struct FailedTry {
    name: String,
    branch: BranchId,
    number: Option<i64>,
    pub(crate) tries: FailedTries,
    pub(crate) delay_s: i64,
    pub(crate) failed_at: Instant,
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

    fn stop_current(&mut self, stop: BranchStop) {
        if let (Some(_), Some(polled)) = (self.current(), &mut self.polled) {
            polled.stop.get_or_insert(stop);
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
        (locked(&self.state).branches).stop_current(BranchStop::Halted);
    }

    /// Records when the next try of a branch's step is due.
    pub(crate) fn schedule_try(&self, mut step: StepGuard<'_>, at: i64) {
        let (number, name) = (step.number(), step.name.to_owned());
        (locked(&self.state).sequences).schedule_try(NextTry { at, number, name });
    }

    /// Returns the failed tries to store, in the order of their branches. A rollback needs none.
    pub(crate) fn take_failed_tries(&self) -> Vec<FailedTry> {
        let state = &mut *locked(&self.state);
        let mut tries = std::mem::take(&mut state.branches.failed_tries);
        if matches!(state.halt, Some(Halt::RollBack(_))) {
            tries.clear();
        }
        tries.sort_by_key(|failed| failed.branch);
        tries
    }

    /// Returns a guard with which to store a failed try.
    pub(crate) fn reopen<'s>(
        &'s self,
        failed: &'s FailedTry,
        injector: Option<&'s FaultInjector>,
    ) -> StepGuard<'s> {
        let mut step = StepGuard::new(self, injector, &failed.name, StepKind::Step);
        (step.branch, step.number) = (Some(failed.branch), failed.number);
        step.is_unnumbered = failed.number.is_none();
        step
    }
}

impl StepGuard<'_> {
    /// Before a branch's new step, lets its siblings replay what they can. That shows whether a stored step was skipped.
    ///
    /// It doesn't wait for a sibling that is blocked or queued, which may need this branch's mutex or place.
    pub(crate) async fn let_siblings_replay(&self) -> Result<(), StepError> {
        let Some(branch) = self.branch.filter(|_| self.novelty().is_some()) else {
            return Ok(());
        };
        let may_have_skipped = {
            let state = &mut *locked(&self.replay.state);
            state.sequences.catch_up(branch);
            state.unreplayed.skipped_by(Novelty::Other).is_some()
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

    /// Tells `all` to drop the step's branch until its next try, and returns that branch. Returns `None` if no
    /// `all` is polling the step.
    pub(crate) fn await_try(&self) -> Option<BranchId> {
        let state = &mut *locked(&self.replay.state);
        let branch = self
            .branch
            .filter(|_| self.branch == state.branches.current())?;
        state.branches.stop_current(BranchStop::BetweenTries);
        state.sequences.await_try(branch);
        Some(branch)
    }

    pub(crate) fn hold_back(
        mut self,
        branch: BranchId,
        tries: FailedTries,
        delay_s: i64,
        failed_at: Instant,
    ) {
        // It still counts towards the limit on steps.
        self.is_unnumbered = false;
        let failed = FailedTry {
            name: self.name.to_owned(),
            branch,
            number: self.number,
            tries,
            delay_s,
            failed_at,
        };
        (locked(&self.replay.state).branches.failed_tries).push(failed);
    }
}

impl AllGuard<'_> {
    /// Calls `poll`, whose steps then belong to the branch at this position.
    pub(crate) fn in_branch<T>(
        &self,
        position: usize,
        injector: Option<&FaultInjector>,
        poll: impl FnOnce() -> T,
    ) -> (T, Option<BranchStop>) {
        let branch = BranchId(self.number, position);
        {
            let state = &mut *locked(&self.replay.state);
            state.branches.polled = Some(Polled {
                thread: thread::current().id(),
                branch,
                stop: None,
            });
            injector.inspect(|injector| injector.set_step(state.sequences.running_step(branch)));
        }
        let result = poll();
        injector.inspect(|injector| injector.set_step(None));
        let polled = locked(&self.replay.state).branches.polled.take();
        (result, polled.and_then(|polled| polled.stop))
    }

    pub(crate) fn end_branch(&self, position: usize, result: Result<(), Failure>) {
        let branch = BranchId(self.number, position);
        (locked(&self.replay.state).sequences).end_branch(branch, result);
    }

    /// Resumes the steps in [`StepGuard::let_siblings_replay`].
    pub(crate) fn notify_polled(&self) {
        self.replay.branches_polled.notify_waiters();
    }

    /// Returns whether the attempt has halted, and no step is left to wait for.
    pub(crate) fn is_drained(&self) -> bool {
        let state = locked(&self.replay.state);
        state.halt.is_some() && !state.sequences.has_running_branch()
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
