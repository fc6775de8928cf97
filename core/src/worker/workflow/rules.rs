//! Which step may start, and what `all` returns. These decisions need no I/O.
//!
//! A replay only sees stored steps, so nothing that the handler does may depend on timing or on a
//! failure that wasn't stored. Steps therefore run in *sequences*: the handler's own, and one for each
//! branch of the current `all`. [`strict`] has the rules for a handler that has changed, [`admission`] those
//! for starting branches, and [`order`] those for their stored failures.
//!
//! The tests search random workflows under crashes and an operator's actions.
//! `docs/decisions/workflows.md` lists the simpler rules that fail.
//!
//! # Invariants
//!
//! - A sequence runs one step at a time, and can't skip a step that is *unfinished*: one that was
//!   called, but has no stored result.
//! - While `all` runs, only its branches start steps, and a name belongs to one branch.
//! - `all` only returns values, or an error that the handler can clean up after, if no branch has an unfinished step.

mod admission;
pub(super) mod order;
#[cfg(test)]
mod search;
pub(super) mod strict;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::engine::{BranchId, StepKind};
use crate::worker::Failure;
use order::BranchPositions;
use strict::{Novelty, Unreplayed};

pub(super) const REPEATED_NAME: &str = "the name is repeated; in a loop, add the item's id to it";
const ANOTHER_IS_RUNNING: &str = "another step is running; steps run one after the other, unless they are \
    branches of `all` in the handler's own task";

/// The method that starts a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    /// `step`, `step_tx`, or a `try_step` that isn't cancellable.
    Step,
    CancellableStep,
    SqlStep,
    Sleep,
    Signal,
    Join,
    Compensation,
    Pivot,
}

impl Call {
    pub(super) fn kind(self) -> StepKind {
        match self {
            Self::Step | Self::CancellableStep | Self::SqlStep => StepKind::Step,
            Self::Sleep => StepKind::Sleep,
            Self::Signal => StepKind::Signal,
            Self::Join => StepKind::Join,
            Self::Compensation => StepKind::Compensation,
            Self::Pivot => StepKind::Pivot,
        }
    }

    fn check_in_branch(self) -> Result<(), &'static str> {
        Err(match self {
            Self::Step => return Ok(()),
            // A sibling that replays first would be refused for skipping the cancelled step.
            Self::CancellableStep => "a branch of `all` can't be `cancellable`; remove that option",
            // Its checkpoint may commit at any time, under a number that a sibling has taken.
            Self::SqlStep => {
                "a branch of `all` can't use `step_sql`; call it before or after `all`"
            }
            Self::Sleep | Self::Signal | Self::Join => {
                "a branch of `all` can't wait; wait before or after `all`, or make the branch a child job"
            }
            Self::Compensation => "a branch of `all` can't add a compensation; add it before `all`",
            Self::Pivot => {
                "a branch of `all` can't be the point of no return; call that after `all`"
            }
        })
    }
}

/// The sequences of one attempt. Methods take the caller's branch, or `None` for the handler's own sequence.
#[derive(Debug, Default)]
pub(super) struct Sequences {
    handler: Sequence,
    all: Option<All>,
    /// How many calls of `all` have begun. This is also the current one's number.
    all_count: usize,
    /// Whether a call of `all` was refused or dropped, or left a step unfinished. Unlike a step, it can't be
    /// called again, because its completed steps have used their names.
    has_unfinished_all: bool,
}

#[derive(Debug, Default)]
struct Sequence {
    is_running: bool,
    /// Only the first may run. Its failure isn't stored, so it might succeed on replay.
    unfinished: Vec<String>,
    /// Why the first unfinished step last failed.
    cause: Option<Failure>,
}

#[derive(Debug, Default)]
struct All {
    branches: Vec<Branch>,
    names: BranchPositions,
    running_steps: usize,
    /// How many branches have no stored step left to replay.
    caught_up: usize,
    next_try: Option<NextTry>,
    /// How many branches have stopped at a step that returned `retry_after`.
    throttled: usize,
    has_stored_failure: bool,
    /// Whether a branch has ended after a permanent failure that wasn't stored.
    has_permanent_failure: bool,
    /// Whether branches only replay, and are dropped at their first step without a result.
    is_checking: bool,
}

#[derive(Debug, Default)]
struct Branch {
    steps: Sequence,
    is_between_tries: bool,
    has_caught_up: bool,
    error: Option<Failure>,
}

/// The stored step whose next try is due first. The derived ordering compares the times.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NextTry {
    pub(super) at: i64,
    pub(super) number: i64,
    pub(super) name: String,
}

/// What `all` does once no branch is left.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AllEnding {
    /// The attempt has halted, so `all` never returns.
    Halted,
    /// The branches have only replayed. The handler must be refused if a stored step is left over,
    /// and otherwise called again. If branches have failed, this has the error with the longest
    /// delay. It may explain the unreplayed step but can't rule out a rename.
    Checked(Option<Failure>),
    /// It returns this error, and no further step can start.
    Unfinished(Failure),
    Suspend(NextTry),
    /// It returns the values, or an error that every replay gets.
    Finished(Result<(), Failure>),
}

impl Sequences {
    /// Starts a step. Returns `false` if an earlier call with this name was left unfinished.
    ///
    /// A refused step counts as unfinished too, because a replay might not refuse it.
    pub(super) fn start(
        &mut self,
        branch: Option<BranchId>,
        name: &str,
        call: Call,
    ) -> Result<bool, String> {
        let Some(sequence) = self.sequence(branch) else {
            return Err(ANOTHER_IS_RUNNING.to_owned());
        };
        let is_first_call = !sequence.unfinished.iter().any(|other| other == name);
        if is_first_call {
            sequence.unfinished.push(name.to_owned());
        }
        match (branch, &mut self.all) {
            (Some(BranchId(_, position)), Some(all)) => all.start(position, name, call)?,
            _ => {
                self.check_handler_is_free(Some(name))?;
                self.handler.is_running = true;
            }
        }
        Ok(is_first_call)
    }

    /// Fails if a step or `all` is running, or anything other than the step `next` is unfinished.
    pub(super) fn check_handler_is_free(&self, next: Option<&str>) -> Result<(), String> {
        if self.all.is_some() {
            Err(ANOTHER_IS_RUNNING.to_owned())
        } else if self.has_unfinished_all {
            Err(self.handler.cannot_skip("a call of `all`"))
        } else {
            self.handler.check_is_free(next)
        }
    }

    /// Records that the sequence's step is no longer running, whether or not it has finished.
    pub(super) fn stop(&mut self, branch: Option<BranchId>) {
        let was_running = (self.sequence(branch))
            .is_some_and(|sequence| std::mem::take(&mut sequence.is_running));
        if let Some(all) = self
            .all
            .as_mut()
            .filter(|_| was_running && branch.is_some())
        {
            all.running_steps -= 1;
        }
    }

    /// Records that a step has a result which every replay gets.
    pub(super) fn finish(&mut self, branch: Option<BranchId>, name: &str) {
        if let Some(sequence) = self.sequence(branch) {
            sequence.unfinished.retain(|other| other != name);
            sequence.cause = None;
        }
    }

    /// Remembers a step's failure if that step now blocks the others.
    pub(super) fn fail(&mut self, branch: Option<BranchId>, name: &str, failure: &Failure) {
        // Later steps are only refused, which mustn't hide why `all` failed.
        if !self.has_unfinished_all
            && let Some(sequence) = self.sequence(branch)
            && sequence
                .unfinished
                .first()
                .is_some_and(|first| first == name)
        {
            sequence.cause = Some(failure.clone());
        }
    }

    pub(super) fn running_step(&mut self, branch: BranchId) -> Option<&str> {
        let sequence = self.sequence(Some(branch))?;
        let step = sequence.unfinished.first().filter(|_| sequence.is_running);
        step.map(String::as_str)
    }

    /// Returns the handler's unfinished steps, including those that an earlier `all` has left.
    pub(super) fn unfinished(&self) -> &[String] {
        &self.handler.unfinished
    }

    /// Returns the failure to record for a handler that has returned this one.
    pub(super) fn failure_of_handler(&mut self, returned: Failure) -> Failure {
        self.handler.failure(returned)
    }

    /// Begins a call of `all`, and returns its number.
    pub(super) fn begin_all(
        &mut self,
        caller: Option<BranchId>,
        branches: usize,
    ) -> Result<usize, String> {
        if let Some(sequence) = caller.and_then(|caller| self.sequence(Some(caller))) {
            sequence.unfinished.push("all".to_owned());
            return Err("it can't be nested; put all the branches in one call".to_owned());
        }
        if let Err(reason) = self.check_handler_is_free(None) {
            self.has_unfinished_all = true;
            return Err(reason);
        }
        let all = self.all.insert(All::default());
        all.branches.resize_with(branches, Branch::default);
        self.all_count += 1;
        Ok(self.all_count)
    }

    pub(super) fn is_in_all(&self) -> bool {
        self.all.is_some()
    }

    /// Returns whether the branches only replay, to find a renamed step.
    pub(super) fn is_checking(&self) -> bool {
        self.all.as_ref().is_some_and(|all| all.is_checking)
    }

    /// Returns whether a halt must still wait for a branch's step. Dropping its body could let a call take
    /// effect after its compensation.
    pub(super) fn has_running_branch(&self) -> bool {
        self.all.as_ref().is_some_and(|all| all.running_steps > 0)
    }

    pub(super) fn has_running_step(&self) -> bool {
        self.handler.is_running || self.has_running_branch()
    }

    /// Ends a branch whose step has failed, but has a try left.
    pub(super) fn await_try(&mut self, id: BranchId, next: NextTry, is_throttled: bool) {
        let Some(all) = self.all_of(id) else { return };
        all.branches[id.1].is_between_tries = true;
        all.next_try = all.next_try.take().into_iter().chain([next]).min();
        all.throttled += usize::from(is_throttled);
    }

    /// Records that a step has failed for good, in this attempt or an earlier one.
    pub(super) fn fail_for_good(&mut self, branch: Option<BranchId>) {
        if let Some(all) = branch.and_then(|id| self.all_of(id)) {
            all.has_stored_failure = true;
        }
    }

    /// Records that a branch has reached a step without a stored result, so none of its later steps is stored either.
    pub(super) fn catch_up(&mut self, id: BranchId) {
        let is_news = (self.branch(id))
            .is_some_and(|branch| !std::mem::replace(&mut branch.has_caught_up, true));
        if let Some(all) = &mut self.all {
            all.caught_up += usize::from(is_news);
        }
    }

    /// Classifies a new step of the handler, or of one of its branches.
    pub(super) fn novelty_of_step(&self) -> Novelty {
        match &self.all {
            Some(all) if all.caught_up < all.branches.len() => Novelty::AheadOfSibling,
            _ => Novelty::Other,
        }
    }

    pub(super) fn end_branch(&mut self, id: BranchId, result: Result<(), Failure>) {
        let Some(all) = self.all_of(id) else { return };
        let branch = &mut all.branches[id.1];
        if let Some(unstored) = &branch.steps.cause {
            all.has_permanent_failure |= unstored.is_permanent();
            all.throttled += usize::from(unstored.min_delay().is_some());
        }
        branch.error = result.err();
        // A branch can fail outside its steps, before it has replayed them all.
        if branch.error.is_none() {
            self.catch_up(id);
        }
    }

    /// Returns the current `all`'s steps if they may need a new [`order`]: one has failed for good,
    /// none has a try left, and they are the last in the history.
    pub(super) fn steps_to_sort(&self, unreplayed: &Unreplayed) -> Option<&BranchPositions> {
        let all = self.all.as_ref()?;
        let is_over = all.next_try.is_none() && !all.is_checking && !unreplayed.has_stored_steps();
        (all.has_stored_failure && is_over).then_some(&all.names)
    }

    /// Ends the current `all`. Pass `true` if the attempt has halted or `all` was dropped.
    pub(super) fn end_all(&mut self, is_cut_short: bool) -> AllEnding {
        let Some(mut all) = self.all.take() else {
            return AllEnding::Halted;
        };
        let ending = if is_cut_short {
            AllEnding::Halted
        } else if all.is_checking {
            let errors = all
                .branches
                .iter_mut()
                .filter_map(|branch| branch.error.take());
            AllEnding::Checked(errors.rev().max_by_key(Failure::min_delay))
        } else if let Some(failure) = all.unfinished_failure() {
            // Suspending instead would retry the step without using attempts.
            self.handler.cause = Some(failure.clone());
            AllEnding::Unfinished(failure)
        } else if let Some(next) = all.next_try {
            AllEnding::Suspend(next)
        } else {
            // The earliest error could be another one on replay.
            let first = all.branches.into_iter().find_map(|branch| branch.error);
            return AllEnding::Finished(first.map_or(Ok(()), Err));
        };
        self.has_unfinished_all = true;
        let unfinished = (all.branches.into_iter()).flat_map(|branch| branch.steps.unfinished);
        self.handler.unfinished.extend(unfinished);
        ending
    }

    /// Returns `None` for a branch of an earlier `all`, whose step has outlived it.
    fn sequence(&mut self, branch: Option<BranchId>) -> Option<&mut Sequence> {
        match branch {
            Some(id) => Some(&mut self.branch(id)?.steps),
            None => Some(&mut self.handler),
        }
    }

    fn branch(&mut self, id: BranchId) -> Option<&mut Branch> {
        self.all_of(id)?.branches.get_mut(id.1)
    }

    fn all_of(&mut self, BranchId(number, _): BranchId) -> Option<&mut All> {
        self.all.as_mut().filter(|_| number == self.all_count)
    }
}

impl Sequence {
    fn check_is_free(&self, next: Option<&str>) -> Result<(), String> {
        match self.unfinished.first() {
            _ if self.is_running => Err(ANOTHER_IS_RUNNING.to_owned()),
            Some(other) if Some(other.as_str()) != next => {
                Err(self.cannot_skip(&format!("step {other:?}")))
            }
            _ => Ok(()),
        }
    }

    fn cannot_skip(&self, what: &str) -> String {
        let cause = (self.cause.as_ref()).map_or(String::new(), |cause| format!(" ({cause})"));
        format!(
            "{what} has failed or was dropped{cause}, and would run again after a restart; to go on without it, use `try_step`"
        )
    }

    /// Restores what a reworded error has lost of the unfinished step's failure.
    fn failure(&mut self, mut returned: Failure) -> Failure {
        let Some(cause) = self.cause.take() else {
            return returned;
        };
        // The retry repeats the failed step, so its delay applies.
        returned.after = returned.after.max(cause.after);
        if !cause.is_permanent() {
            returned
        } else if returned.message().contains(cause.message()) {
            // Adding context turns a permanent failure into an ordinary one with a longer text.
            Failure::permanent(returned)
        } else {
            cause
        }
    }
}

impl All {
    fn start(&mut self, position: usize, name: &str, call: Call) -> Result<(), String> {
        let steps = &mut self.branches[position].steps;
        steps.check_is_free(Some(name))?;
        call.check_in_branch()?;
        if *self.names.entry(name.to_owned()).or_insert(position) != position {
            return Err(REPEATED_NAME.to_owned());
        }
        steps.is_running = true;
        self.running_steps += 1;
        Ok(())
    }

    /// Returns the first permanent failure of an unfinished step, or else the first, with the longest delay.
    ///
    /// Other branches' errors don't count. If one were permanent, the workflow would die without the clean-up
    /// that the handler can't start now.
    fn unfinished_failure(&mut self) -> Option<Failure> {
        let mut failures = Vec::from_iter(
            self.branches
                .iter_mut()
                .filter_map(Branch::unfinished_failure),
        );
        let delays = failures.iter().map(|failure| failure.after);
        let longest = delays.fold(Duration::ZERO, Duration::max);
        let chosen = failures.iter().position(Failure::is_permanent).unwrap_or(0);
        let mut failure = (!failures.is_empty()).then(|| failures.swap_remove(chosen))?;
        failure.after = longest;
        Some(failure)
    }
}

impl Branch {
    fn unfinished_failure(&mut self) -> Option<Failure> {
        // Between tries, the first step is unfinished only in the sense that it has a try left.
        let name = (self.steps.unfinished).get(usize::from(self.is_between_tries))?;
        let dropped =
            || format!("step {name:?} was refused or dropped in a branch of `all`").into();
        let error = self.error.take().or_else(|| self.steps.cause.clone());
        let error = error.unwrap_or_else(dropped);
        Some(self.steps.failure(error))
    }
}
