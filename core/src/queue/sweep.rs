//! Sweeping a queue in batches.

use crate::engine::{Engine, Swept};
use crate::error::Result;
use crate::queue::Queue;

/// A sweep in progress. Logs the number of expired jobs on drop, so that they are reported even if
/// a later batch fails.
pub(crate) struct Sweep<'q, E: Engine> {
    queue: &'q Queue<E>,
    pub(crate) swept: Swept,
}

impl<'q, E: Engine> Sweep<'q, E> {
    pub(crate) fn new(queue: &'q Queue<E>) -> Self {
        let swept = Swept::default();
        Self { queue, swept }
    }

    /// Commits one batch, and returns `true` if there may be more to sweep.
    pub(crate) async fn step(&mut self) -> Result<bool> {
        let step = self
            .queue
            .engine_if_open()?
            .sweep_jobs(self.queue.shared_name())
            .await?;
        self.swept.expired += step.swept.expired;
        self.swept.purged += step.swept.purged;
        Ok(step.more)
    }
}

impl<E: Engine> Drop for Sweep<'_, E> {
    fn drop(&mut self) {
        if let jobs @ 1.. = self.swept.expired {
            tracing::error!(
                queue = self.queue.name(),
                jobs,
                "expired jobs were marked as dead"
            );
        }
    }
}
