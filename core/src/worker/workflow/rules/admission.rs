//! When `all` starts further branches, and when a branch may run a step.
//!
//! A loop stops at the first throttled or refused call, and replays all stored steps before it
//! starts a new one. These rules give `all` the same properties. Each only holds a branch back if
//! `all` can't return values in this call of the handler anyway.

use super::Sequences;
use super::strict::Unreplayed;

impl Sequences {
    /// Returns how many branches may be running. `can_roll_back` says whether a permanent failure
    /// rolls the workflow back.
    pub(in crate::worker::workflow) fn places(
        &self,
        limit: usize,
        can_roll_back: bool,
        unreplayed: &Unreplayed,
    ) -> usize {
        match &self.all {
            Some(all) if all.is_checking && unreplayed.has_steps() => limit,
            Some(all) if all.is_checking || all.has_permanent_failure && can_roll_back => 0,
            // Otherwise each refusal would make room for the next call to the same provider.
            Some(all) => limit.saturating_sub(all.throttled),
            None => 0,
        }
    }

    /// Returns whether a branch must be dropped at a step without a result.
    ///
    /// A new step may be a renamed one, which only shows once all branches have replayed. The
    /// branch can't wait for that, because its siblings may need its place or its mutex.
    pub(in crate::worker::workflow) fn must_await_check(
        &mut self,
        is_stored: bool,
        unreplayed: &Unreplayed,
    ) -> bool {
        self.all.as_mut().is_some_and(|all| {
            all.is_checking |= !is_stored && unreplayed.has_steps();
            all.is_checking
        })
    }
}
