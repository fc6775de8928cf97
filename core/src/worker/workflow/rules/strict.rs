//! Noticing that a deploy has changed a workflow's handler.
//!
//! Unchanged code replays every stored step before it does anything new. If it skips one, that step
//! may have been renamed, and the new step would repeat its effect under another idempotency key.

use std::collections::{BTreeMap, BTreeSet};

use crate::engine::StepKind;

/// Something that a handler is about to do for the first time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Novelty {
    /// A step in a branch of `all`, while another branch may still have steps to replay.
    AheadOfSibling,
    Compensation,
    /// Any other step or wait, the pivot, success or a continuation.
    Other,
}

/// The names of the stored steps that this attempt hasn't replayed, by number.
#[derive(Debug, Default)]
pub(crate) struct Unreplayed {
    /// Steps that a branch could run.
    steps: BTreeMap<i64, String>,
    compensations: BTreeMap<i64, String>,
    waits_and_pivot: BTreeMap<i64, String>,
    /// The steps that earlier attempts began and didn't store, until the handler calls each or asks `will_replay`.
    pub(crate) retried: BTreeSet<String>,
}

impl Unreplayed {
    pub(crate) fn add(&mut self, number: i64, name: String, kind: StepKind) {
        let class = match kind {
            StepKind::Step | StepKind::Retry | StepKind::Failed => &mut self.steps,
            StepKind::Compensation => &mut self.compensations,
            _ => &mut self.waits_and_pivot,
        };
        class.insert(number, name);
    }

    pub(crate) fn remove(&mut self, number: i64) {
        self.steps.remove(&number);
        self.compensations.remove(&number);
        self.waits_and_pivot.remove(&number);
    }

    /// Returns how many steps are left that a branch could run.
    pub(crate) fn count(&self) -> usize {
        self.steps.len()
    }

    /// Returns whether anything but compensations is left, including the retried step.
    pub(crate) fn has_steps(&self) -> bool {
        self.has_stored_steps() || !self.retried.is_empty()
    }

    pub(crate) fn has_stored_steps(&self) -> bool {
        self.skipped_by(Novelty::Other).is_some()
    }

    pub(crate) fn first_compensation(&self) -> Option<(i64, &str)> {
        let (number, name) = self.compensations.first_key_value()?;
        Some((*number, name))
    }

    /// Returns the number and name of the first step that unchanged code would have replayed by now.
    pub(crate) fn skipped_by(&self, novelty: Novelty) -> Option<(i64, &str)> {
        let classes: &[_] = match novelty {
            Novelty::AheadOfSibling => &[&self.waits_and_pivot],
            // A restart forgets steps but keeps the compensations that followed them.
            Novelty::Other => &[&self.waits_and_pivot, &self.steps],
            Novelty::Compensation => &[&self.waits_and_pivot, &self.steps, &self.compensations],
        };
        let firsts = classes.iter().filter_map(|class| class.first_key_value());
        firsts.min().map(|(number, name)| (*number, name.as_str()))
    }
}
