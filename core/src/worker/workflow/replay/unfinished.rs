//! Tracking the steps that may have taken effect, but aren't stored. See [`UnfinishedSteps`].

use std::collections::BTreeSet;

use super::{ReplayState, State};
use crate::engine::{Step, locked};
use crate::queue::workflow::unfinished::{StepTracker, UnfinishedSteps};
use crate::worker::Failure;

#[derive(Debug, Default)]
pub(super) struct Unfinished {
    /// The names in the stored list that still apply.
    listed: BTreeSet<String>,
    /// The steps whose bodies have begun in this attempt.
    begun: BTreeSet<String>,
    /// Whether the stored list has a step that the handler needn't call any more.
    is_stale: bool,
    /// Whether `is_new` has returned `false` only because a listed step was still to be retried.
    pub(super) has_skipped_block: bool,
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

    /// Forgets a step that isn't stored, so the next attempt would otherwise expect it again.
    fn give_up(&mut self, name: &str) {
        self.is_stale |= self.listed.contains(name);
        self.forget(name);
    }
}

impl State {
    /// Takes the list out of the stored steps.
    pub(super) fn load_unfinished(&mut self, steps: &mut Vec<Step>) {
        if let Some(list) = steps.first().and_then(UnfinishedSteps::of) {
            steps.remove(0);
            let list = list.given(steps);
            self.unreplayed.retried.clone_from(&list.names);
            self.unfinished.listed = list.names;
        }
        self.unfinished.completed = steps.iter().filter(|step| step.ended_at.is_some()).count();
    }

    /// Notes that `will_replay` has asked about this name, so the handler hasn't renamed that step by mistake.
    pub(super) fn acknowledge(&mut self, name: &str) {
        if self.unreplayed.retried.remove(name) {
            self.unfinished.give_up(name);
        }
    }
}

impl ReplayState {
    /// Stops expecting this step, if it is listed.
    pub(crate) fn note_call(&self, name: &str) {
        locked(&self.state).unreplayed.retried.remove(name);
    }

    /// Notes that the body of a step with external effects is about to run.
    pub(crate) fn note_body(&self, name: &str) {
        let state = &mut *locked(&self.state);
        if !state.names.contains_key(name) {
            state.unfinished.begun.insert(name.to_owned());
        }
    }

    /// Notes that a step is stored as unfinished, so the next attempt must replay it anyway.
    pub(crate) fn note_stored(&self, name: &str) {
        locked(&self.state).unfinished.forget(name);
    }

    /// Notes how a body has failed. A permanent failure leaves no doubt about its effect, and its fix may well be
    /// another step.
    pub(crate) fn note_failed_body(&self, name: &str, failure: &Failure) {
        if failure.is_permanent() {
            locked(&self.state).unfinished.give_up(name);
        }
    }

    pub(crate) fn has_skipped_block(&self) -> bool {
        locked(&self.state).unfinished.has_skipped_block
    }

    pub(crate) fn has_stale_list(&self) -> bool {
        locked(&self.state).unfinished.is_stale
    }

    /// Notes that a list was stored. Other branches may have given up some of its steps meanwhile.
    pub(crate) fn note_listed(&self, list: UnfinishedSteps) {
        let own = &mut locked(&self.state).unfinished;
        let applies = |name: &String| own.begun.contains(name) || own.listed.contains(name);
        let (listed, others): (BTreeSet<_>, _) = list.names.into_iter().partition(applies);
        (own.listed, own.is_stale) = (listed, !others.is_empty());
    }
}

impl StepTracker for ReplayState {
    fn changed_list(&self) -> Option<UnfinishedSteps> {
        let own = &locked(&self.state).unfinished;
        (own.is_stale || !own.begun.is_subset(&own.listed)).then(|| UnfinishedSteps {
            names: &own.begun | &own.listed,
            completed: own.completed,
        })
    }
}
