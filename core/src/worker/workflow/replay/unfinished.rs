//! Tracking the steps that may have taken effect, but aren't stored. See [`UnfinishedSteps`].

use std::collections::BTreeSet;

use super::{ReplayState, State, StepGuard};
use crate::engine::{Step, locked};
use crate::queue::workflow::unfinished::UnfinishedSteps;

#[derive(Debug, Default)]
pub(super) struct Unfinished {
    /// The names in the stored list that still apply.
    listed: BTreeSet<String>,
    /// The steps whose bodies have begun in this attempt.
    begun: BTreeSet<String>,
    /// The highest step number when an earlier attempt stored the list.
    listed_after: i64,
    completed: usize,
}

impl Unfinished {
    pub(super) fn complete(&mut self, name: &str) {
        self.completed += 1;
        self.forget(name);
    }

    fn forget(&mut self, name: &str) {
        self.listed.remove(name);
        self.begun.remove(name);
    }
}

impl State {
    /// Takes the list out of the stored steps.
    pub(super) fn load_unfinished(&mut self, steps: &mut Vec<Step>) {
        if let Some(list) = steps.first().and_then(UnfinishedSteps::of) {
            steps.remove(0);
            let list = list.given(steps);
            self.unreplayed.retried.clone_from(&list.names);
            (self.unfinished.listed, self.unfinished.listed_after) = (list.names, list.after);
        }
        self.unfinished.completed = steps.iter().filter(|step| step.ended_at.is_some()).count();
    }

    /// Notes that a guard has asked about this name, so the handler hasn't renamed that step by mistake.
    pub(super) fn acknowledge(&mut self, name: &str) {
        if self.unreplayed.retried.remove(name) {
            self.unfinished.forget(name);
        }
    }

    fn list(&self, names: BTreeSet<String>) -> UnfinishedSteps {
        UnfinishedSteps {
            names,
            after: self.last_number,
            completed: self.unfinished.completed,
        }
    }
}

impl ReplayState {
    /// Stops expecting an unfinished step if this call is that step. Stops expecting all of them if it is an
    /// inserted step, or shows that an earlier attempt has rightly passed them.
    pub(crate) fn note_call(&self, step: &StepGuard<'_>) {
        let state = &mut *locked(&self.state);
        state.unreplayed.retried.remove(step.name);
        let is_inserted = state.is_inserted(step.name);
        let passes = match state
            .names
            .get(step.name)
            .and_then(|known| known.stored.front())
        {
            // A branch may be their sibling.
            Some(stored) => {
                stored.number > state.unfinished.listed_after
                    && (step.branch.is_none() || is_inserted)
            }
            None => is_inserted,
        };
        if passes {
            for name in std::mem::take(&mut state.unreplayed.retried) {
                state.unfinished.forget(&name);
            }
        }
    }

    /// Notes that the body of a step with external effects is about to run.
    pub(crate) fn note_body(&self, name: &str) {
        let state = &mut *locked(&self.state);
        // An inserted step can't be another one under a new name, so a revert may leave it out.
        if !state.names.contains_key(name) && !state.is_inserted(name) {
            state.unfinished.begun.insert(name.to_owned());
        }
    }

    /// Notes that a step is stored as unfinished, so the next attempt must replay it anyway.
    pub(crate) fn note_stored(&self, name: &str) {
        locked(&self.state).unfinished.forget(name);
    }

    /// Returns the list to store, if the stored one lacks a step.
    pub(crate) fn grown_list(&self) -> Option<UnfinishedSteps> {
        let state = locked(&self.state);
        let Unfinished { listed, begun, .. } = &state.unfinished;
        (!begun.is_subset(listed)).then(|| state.list(begun | listed))
    }

    /// Gives up on all unfinished steps. Returns the empty list to store, if the stored one has any.
    pub(crate) fn emptied_list(&self) -> Option<UnfinishedSteps> {
        let state = &mut *locked(&self.state);
        state.unfinished.begun.clear();
        (!state.unfinished.listed.is_empty()).then(|| state.list(BTreeSet::new()))
    }

    pub(crate) fn note_listed(&self, list: UnfinishedSteps) {
        locked(&self.state).unfinished.listed = list.names;
    }
}
