//! How many jobs to claim.
//!
//! A slot runs one batch at a time. For a handler of single jobs, the batch size is 1.

use std::time::Duration;

/// A transactional source claims for up to this many slots, even if it has fewer permits. SQLite
/// has only one permit, and claiming jobs one by one would double the number of commits.
const MIN_CLAIMED_FOR_TRANSACTIONS: usize = 8;

/// How much work a source accepts. Fixed when its handler is registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Capacity {
    /// Handler calls that can run concurrently.
    pub(crate) slots: usize,
    /// Extra batches to prefetch when there are fewer transaction permits than requested slots.
    pub(crate) reserve: usize,
    /// How many committing jobs may pass their slot on before they are on disk. 0 unless commits share flushes.
    pub(crate) overlap: usize,
    pub(crate) batch_size: usize,
    /// How long a partial batch waits for more jobs.
    pub(crate) batch_wait: Duration,
}

impl Capacity {
    /// Caps the slots at the store's number of transaction permits. More jobs would only wait for
    /// a permit here while another worker could run them.
    pub(crate) fn with_permits(self, permits: usize, may_prefetch: bool) -> Self {
        let claimed = self.slots.min(MIN_CLAIMED_FOR_TRANSACTIONS);
        let reserve = claimed.saturating_sub(permits);
        Self {
            slots: self.slots.min(permits),
            reserve: if may_prefetch { reserve } else { 0 },
            ..self
        }
    }

    /// Returns how long a job kept the next one waiting, given its total time and that of its commit.
    pub(crate) fn time_in_slot(&self, total: Duration, commit: Duration) -> Duration {
        let tasks = u32::try_from(self.overlap.saturating_add(1)).unwrap_or(u32::MAX);
        total.saturating_sub(commit).max(total / tasks)
    }
}

/// Everything that decides the size of the next claim.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) slots: usize,
    pub(super) batch_size: usize,
    /// Batches to hold beyond `slots`.
    pub(super) prefetch: usize,
    /// We claim only when there is room for more batches than this, because a claim costs about
    /// the same for one job as for many.
    pub(super) slack: usize,
    pub(super) busy_slots: usize,
    pub(super) waiting_jobs: usize,
    /// Jobs in the batch that isn't full yet.
    pub(super) filling_jobs: usize,
}

impl Demand {
    /// Returns the number of jobs to claim, or 0 if a claim isn't worthwhile yet.
    pub(super) fn jobs(&self) -> usize {
        let batches = self.unused(self.slots.saturating_add(self.prefetch));
        if self.filling_jobs > 0 {
            // A batch may always fill up, even if the prefetch window has shrunk since it began.
            self.room_in(batches.max(1))
        } else if batches > self.slack {
            self.room_in(batches)
        } else {
            0
        }
    }

    /// Returns how many more jobs would get a slot without waiting for a handler to return.
    pub(super) fn jobs_with_a_slot(&self) -> usize {
        self.room_in(self.unused(self.slots))
    }

    fn unused(&self, batches: usize) -> usize {
        let waiting_batches = self.waiting_jobs.div_ceil(self.batch_size);
        batches.saturating_sub(self.busy_slots + waiting_batches)
    }

    fn room_in(&self, batches: usize) -> usize {
        let jobs = batches.saturating_mul(self.batch_size);
        jobs.saturating_sub(self.filling_jobs)
    }
}
