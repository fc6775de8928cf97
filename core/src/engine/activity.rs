//! Stored statistics about worker activity.

use std::ops::AddAssign;

use serde::Serialize;

/// Counts of job attempts by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct AttemptCounts {
    /// Attempts that succeeded.
    pub done: i64,
    /// Attempts that failed, and whose job is tried again. Includes those in which a try of a
    /// [`try_step`](crate::worker::Attempt::try_step) failed, unless the job then died.
    pub retried: i64,
    /// Attempts that failed, and whose job became a dead letter.
    pub dead: i64,
}

impl AttemptCounts {
    /// Creates counts.
    ///
    /// ```
    /// assert_eq!(alkstore::AttemptCounts::new(7, 2, 1).failed(), 3);
    /// ```
    #[must_use]
    pub fn new(done: i64, retried: i64, dead: i64) -> Self {
        Self {
            done,
            retried,
            dead,
        }
    }

    /// Returns the number of attempts that failed.
    #[must_use]
    pub fn failed(self) -> i64 {
        self.retried.saturating_add(self.dead)
    }
}

impl AddAssign for AttemptCounts {
    fn add_assign(&mut self, other: Self) {
        self.done = self.done.saturating_add(other.done);
        self.retried = self.retried.saturating_add(other.retried);
        self.dead = self.dead.saturating_add(other.dead);
    }
}

/// A queue's attempt counts for one minute or for one worker.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ActivityRow {
    /// Stored name of the queue.
    pub queue: String,
    /// The worker's name, or `None` for a per-minute row.
    pub worker: Option<String>,
    /// Seconds since the minute started, or since the worker last recorded activity.
    pub age_s: i64,
    /// The accumulated counts.
    pub attempts: AttemptCounts,
}

impl ActivityRow {
    /// How many seconds a per-minute row is kept.
    pub const MINUTE_KEPT_S: i64 = 3600;
    /// How many seconds a per-worker row is kept after its last update.
    pub const WORKER_KEPT_S: i64 = 86_400;
    /// Rows dated more than this many seconds in the future are deleted.
    pub const MAX_AHEAD_S: i64 = 60;
    /// Maximum number of workers that are kept for a queue.
    pub const MAX_WORKERS: i64 = 32;
}
