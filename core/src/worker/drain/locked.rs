//! Keeping a drain fast while an open transaction locks a ready job.
//!
//! The job can't be claimed, so the engine keeps asking us to retry shortly. Advancing the clock in
//! such small steps would be slow, but rate limits also cause short waits, which must not be
//! skipped. We assume a lock once several waits in a row have produced no work.

use std::time::Duration;

use rustc_hash::FxHashMap;

use super::MAX_LOCK_RETRY_DELAY;
use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;

/// Number of fruitless waits allowed before we assume that a job is locked.
const MAX_IDLE_WAITS: u32 = 3;

/// Per queue, how many claims came back empty despite a ready job since the last long wait.
///
/// Running a job doesn't reset the count. Otherwise, on a running clock, a rate limit would allow
/// the next claim before the count reached its threshold.
pub(super) type EmptyClaims<'q> = FxHashMap<&'q str, usize>;

#[derive(Default)]
pub(super) struct LockedJobs<'q> {
    pub(super) empty_claims: EmptyClaims<'q>,
    /// Per queue, the number of waits since any work was done. `None` covers all non-queue parts.
    idle_waits: FxHashMap<Option<&'q str>, u32>,
}

impl<'q> LockedJobs<'q> {
    pub(super) fn record_work(&mut self) {
        self.idle_waits.clear();
    }

    /// Counts a wait that the next clock advance will complete.
    pub(super) fn record_wait<E: Engine>(&mut self, queue: Option<&'q Queue<E>>) {
        let waits = self.idle_waits.entry(queue.map(name)).or_default();
        *waits = waits.saturating_add(1);
    }

    /// Returns whether a wait appears to be caused by a locked job and is safe to skip. Under a
    /// per-group rate it isn't safe, because another group may become claimable in the meantime.
    pub(super) async fn can_skip<E: Engine>(
        &self,
        wait: Duration,
        queue: Option<&'q Queue<E>>,
    ) -> Result<bool> {
        let waits = self.idle_waits.get(&queue.map(name));
        let is_pause =
            wait <= MAX_LOCK_RETRY_DELAY && waits.is_some_and(|waits| *waits > MAX_IDLE_WAITS);
        Ok(match queue {
            Some(queue) if is_pause => queue.policy().await?.group_rate.is_none(),
            _ => is_pause,
        })
    }
}

fn name<E: Engine>(queue: &Queue<E>) -> &str {
    queue.shared_name()
}
