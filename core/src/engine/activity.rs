//! Stored counts of the attempts of workers.

use std::ops::AddAssign;

use serde::Serialize;

/// Numbers of attempts at jobs by their end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct AttemptCounts {
    /// Attempts that succeeded.
    pub done: i64,
    /// Attempts that failed, and whose job is tried again.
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

/// The attempts in a queue during one minute, or by one worker.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ActivityRow {
    /// Stored name of the queue.
    pub queue: String,
    /// Name of the worker; `None` in the row of a minute.
    pub worker: Option<String>,
    /// Seconds since the start of the minute, or since the worker's last record.
    pub age_s: i64,
    /// Sum of the records.
    pub attempts: AttemptCounts,
}

impl ActivityRow {
    /// Age in seconds at which the row of a minute is deleted.
    pub const MINUTE_KEPT_S: i64 = 3600;
    /// Age in seconds at which the row of a worker is deleted.
    pub const WORKER_KEPT_S: i64 = 86_400;
    /// Seconds by which a row may be ahead of the clock before it is deleted.
    pub const MAX_AHEAD_S: i64 = 60;
    /// Maximum number of workers that are kept for a queue.
    pub const MAX_WORKERS: i64 = 32;
}
