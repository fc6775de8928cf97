//! Tells the pauses for a job that a transaction has locked from the short waits of a rate.
//!
//! Both are short, but only a pause ends again and again without any work. A drain that took each of them would be slow.

use std::time::Duration;

use rustc_hash::FxHashMap;

use super::AT_ONCE;

/// Number of waits of a queue that may end without work.
const PATIENCE: u32 = 3;

/// The number of each queue's waits that have ended since the last work. `None` stands for all other parts.
#[derive(Default)]
pub(super) struct VainWaits<'q>(FxHashMap<Option<&'q str>, u32>);

impl<'q> VainWaits<'q> {
    /// Counts the waits that end with the next step.
    pub(super) fn add(&mut self, queues: impl Iterator<Item = Option<&'q str>>) {
        for queue in queues {
            let waits = self.0.entry(queue).or_default();
            *waits = waits.saturating_add(1);
        }
    }

    pub(super) fn is_for_lock(&self, queue: Option<&'q str>, wait: Duration) -> bool {
        wait <= AT_ONCE && self.0.get(&queue).is_some_and(|waits| *waits > PATIENCE)
    }
}
