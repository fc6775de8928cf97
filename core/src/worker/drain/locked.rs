//! A drain's knowledge of jobs that transactions have locked.
//!
//! An engine asks for short pauses as long as such a job is ready, and no claim gets it. A drain that took each pause, with all
//! of its claims, would be slow. But a rate has short waits too, which a drain must not skip.

use std::time::Duration;

use rustc_hash::FxHashMap;

use super::AT_ONCE;
use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;

/// Number of waits of a queue that may end without work.
const PATIENCE: u32 = 3;

/// The number of each queue's claims that got no job although one was ready, since its last long wait. Work does not reset it: on a
/// running clock, a rate would allow the next claim before the count is reached.
pub(super) type EmptyClaims<'q> = FxHashMap<&'q str, usize>;

#[derive(Default)]
pub(super) struct LockedJobs<'q> {
    pub(super) empty_claims: EmptyClaims<'q>,
    /// The number of each queue's waits that have ended since the last work. `None` stands for all other parts.
    vain_waits: FxHashMap<Option<&'q str>, u32>,
}

impl<'q> LockedJobs<'q> {
    pub(super) fn note_work(&mut self) {
        self.vain_waits.clear();
    }

    /// Counts a wait that ends with the next step.
    pub(super) fn note_wait<E: Engine>(&mut self, queue: Option<&'q Queue<E>>) {
        let waits = self.vain_waits.entry(queue.map(name)).or_default();
        *waits = waits.saturating_add(1);
    }

    /// Returns `true` if a wait is the pause for a locked job, and hides no claim of another group's rate.
    pub(super) async fn can_skip<E: Engine>(
        &self,
        wait: Duration,
        queue: Option<&'q Queue<E>>,
    ) -> Result<bool> {
        let waits = self.vain_waits.get(&queue.map(name));
        let is_pause = wait <= AT_ONCE && waits.is_some_and(|waits| *waits > PATIENCE);
        Ok(match queue {
            Some(queue) if is_pause => queue.policy().await?.group_rate.is_none(),
            _ => is_pause,
        })
    }
}

fn name<E: Engine>(queue: &Queue<E>) -> &str {
    queue.shared_name()
}
