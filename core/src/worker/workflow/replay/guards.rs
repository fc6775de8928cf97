//! The guards `is_new` and `will_replay`, with which a handler changes its steps in one release.

use super::{ReplayState, State, StepError, StepGuard, failure};
use crate::engine::{StepKind, locked};
use crate::saga::rules::Phase;
use crate::worker::Failure;

impl ReplayState {
    pub(crate) fn is_new(&self, name: &str) -> Result<bool, Failure> {
        let state = &mut *locked(&self.state);
        if let Some(answer) = state.guards.get(name) {
            return Ok(*answer);
        }
        if state.sequences.is_in_all() {
            // What is left to replay depends on the other branches' timing.
            let reason = "a branch of `all` can't be the first to ask `is_new`; ask before `all`";
            return Err(failure(name, &reason));
        }
        // Compensations don't count, because a restart keeps those that followed the steps it forgets.
        let left = &state.unreplayed;
        let is_stored = state.names.contains_key(name);
        let answer = is_stored || left.retried.contains(name) || !left.has_steps();
        state.unfinished.has_skipped_block |= !answer && !left.has_stored_steps();
        state.guards.insert(name.to_owned(), answer);
        if answer && !is_stored {
            state.announced.insert(name.to_owned());
        }
        Ok(answer)
    }

    /// Refuses a step that could be stored before one that `is_new` has let in. In the next attempt, the workflow
    /// would seem to have passed that point, and would silently skip the inserted step.
    pub(crate) fn check_announced(&self, step: &StepGuard<'_>) -> Result<(), StepError> {
        let overtaken = {
            let announced = &mut locked(&self.state).announced;
            if step.branch.is_none() {
                announced.remove(step.name);
            }
            announced.first().cloned()
        };
        let Some(name) = overtaken else {
            return Ok(());
        };
        let reached = match step.branch {
            Some(_) => "`all`".to_owned(),
            None => format!("step {:?}", step.name),
        };
        let problem = format!(
            "it reached {reached} between `is_new({name:?})` and that step, which a replay could then skip"
        );
        let remedy = "call the named step right after the question; if the guarded code begins with `if` or `all`, \
            put an empty step first and name that";
        Err(self.refuse(&problem, remedy))
    }

    /// Returns whether `is_new` has returned `true` for this name in this attempt.
    pub(crate) fn is_inserted(&self, name: &str) -> bool {
        locked(&self.state).is_inserted(name)
    }

    pub(crate) fn will_replay(&self, name: &str) -> bool {
        let state = &mut *locked(&self.state);
        // `is_new` has kept this workflow on the old path. Dropping the step too could leave it with neither.
        if state.unfinished.has_skipped_block && state.unreplayed.retried.contains(name) {
            return true;
        }
        state.acknowledge(name);
        let next = state.names.get(name).and_then(|known| known.stored.front());
        // A handler that asks about a compensation knows of it, so it hasn't renamed it by mistake.
        if let Some(step) = next.filter(|step| step.kind == StepKind::Compensation) {
            state.unreplayed.remove(step.number);
        }
        // An inserted block is stored after the compensations that it precedes.
        let owed = state.unreplayed.first_compensation();
        state.has_kept_block |= next.zip(owed).is_some_and(|(step, (number, _))| {
            step.number > number
                && (step.kind != StepKind::Compensation || super::is_inserted(step))
        });
        next.is_some()
    }
}

impl State {
    pub(super) fn is_inserted(&self, name: &str) -> bool {
        self.guards.get(name) == Some(&true)
    }

    /// Returns whether a stored compensation must be replayed before anything new. A handler that doesn't
    /// know of it may ship in a plain step, and a cancellation would then refund the order.
    ///
    /// Steps that a restart has forgotten, or that a deploy has inserted, may rightly come first.
    pub(super) fn must_replay_compensations(&self) -> bool {
        let has_inserted = self.has_kept_block || self.guards.values().any(|is_new| *is_new);
        self.phase == Phase::Owing && !self.has_gap && !has_inserted
    }
}
