//! Pauses between attempts on a busy database.

use std::time::{Duration, Instant};

use alkstore::Result;
use alkstore::engine::current_runtime;

use crate::error::Busy;

/// Pauses between attempts, until a deadline.
#[derive(Debug)]
pub(crate) struct Backoff {
    /// `None` is never.
    deadline: Option<Instant>,
    attempts: u32,
    /// The operation extends a lease, and goes before all others.
    pub(crate) is_upkeep: bool,
}

impl Backoff {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now().checked_add(timeout),
            attempts: 0,
            is_upkeep: false,
        }
    }

    /// Returns the time until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        })
    }

    /// Pauses before the next attempt. Past the deadline it fails with `reason`.
    pub(crate) async fn wait(&mut self, operation: &str, reason: Busy) -> Result<()> {
        /// Attempts before each pause. A process that writes all the time releases the lock between two writes
        /// for some microseconds only, which a single attempt would often miss.
        const YIELDS: u32 = 7;
        /// Longest pause in milliseconds: writers that come later overtake for this long at most.
        const MAX_PAUSE: u64 = 4;
        let left = self.left();
        if left.is_zero() {
            return Err(reason.into_error(operation));
        }
        let pauses = self.attempts / (YIELDS + 1);
        if self.attempts % (YIELDS + 1) < YIELDS {
            tokio::task::yield_now().await;
        } else {
            current_runtime(operation)?;
            let longest = (1 << pauses.min(8)).min(MAX_PAUSE);
            let pause = Duration::from_millis(fastrand::u64(1..=longest));
            tokio::time::sleep(pause.min(left)).await;
        }
        self.attempts += 1;
        Ok(())
    }
}
