//! Faults that imitate a missing `SELECT ... FOR UPDATE`.
//!
//! An engine with that mistake reads a row, waits for its lock only when writing, and then
//! overwrites what the lock's holder has committed. We have one writer instead of row locks, so a
//! faulty write copies the state before waiting for the writer, and restores its rows afterwards.

use std::collections::BTreeMap;

use super::database::{State, Work};
use super::{Database, Fault};

const FAULTS: [Fault; 12] = [
    Fault::AcquireIsNotLocked,
    Fault::AckIsNotLocked,
    Fault::FailIsNotLocked,
    Fault::HeartbeatIsNotLocked,
    Fault::ClaimIsNotLocked,
    Fault::CancelIsNotLocked,
    Fault::SweepIsNotLocked,
    Fault::KeyIsNotLocked,
    Fault::RerunIsNotLocked,
    Fault::SaveIsNotLocked,
    Fault::AdvanceIsNotLocked,
    Fault::TakeDeadIsNotLocked,
];

impl Database {
    /// Returns the committed state, if a write has one of these faults and is about to wait.
    pub(super) fn read_unlocked(&self) -> Option<Box<State>> {
        (FAULTS.contains(&self.fault?) && self.writer.is_held())
            .then(|| Box::new(self.committed().clone()))
    }
}

impl Work<'_> {
    /// With this fault, resets the matching rows of a table to what they were before the wait.
    pub(super) fn use_stale_rows<K: Ord + Clone, V: Clone>(
        &mut self,
        fault: Fault,
        table: fn(&mut State) -> &mut BTreeMap<K, V>,
        matches: impl Fn(&K, &V) -> bool,
    ) {
        if self.rules.breaks(fault)
            && let Some(stale) = &mut self.stale
        {
            let rows = table(self.state);
            rows.retain(|key, row| !matches(key, row));
            rows.extend(
                table(stale)
                    .clone()
                    .into_iter()
                    .filter(|(key, row)| matches(key, row)),
            );
        }
    }

    pub(super) fn use_stale_job(&mut self, fault: Fault, id: i64) {
        self.use_stale_rows(fault, |state| &mut state.jobs, |key, _| *key == id);
    }

    pub(super) fn use_stale_queue(&mut self, fault: Fault, queue: &str) {
        self.use_stale_rows(fault, |state| &mut state.jobs, |_, job| job.queue == queue);
    }
}
