//! Asynchronous backoff for a busy database. SQLite's own busy handler would block the thread.

use std::time::{Duration, Instant};

use alkstore::Result;
use alkstore::engine::current_runtime;

use crate::error::Busy;
use crate::first_gap::Wait;
use crate::writer_lock::Priority;

/// The retry state and deadline of one operation.
#[derive(Debug)]
pub(crate) struct Backoff {
    /// `None` means no deadline.
    deadline: Option<Instant>,
    attempts: u32,
    blocked_since: Option<Instant>,
    pub(crate) commits: Wait,
    pub(crate) priority: Priority,
}

impl Backoff {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now().checked_add(timeout),
            attempts: 0,
            blocked_since: None,
            commits: Wait::New,
            priority: Priority::Normal,
        }
    }

    /// Returns the time until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        })
    }

    /// Postpones the deadline by time that wasn't spent waiting for a lock.
    pub(crate) fn extend(&mut self, time: Duration) {
        self.deadline = self.deadline.and_then(|at| at.checked_add(time));
    }

    /// Returns when the operation first found the database busy.
    pub(crate) fn blocked_since(&self) -> Option<Instant> {
        self.blocked_since
    }

    /// Pauses before the next attempt. Past the deadline it fails with `reason`.
    pub(crate) async fn wait(&mut self, operation: &str, reason: Busy) -> Result<()> {
        /// Quick retries before each sleep. A process that writes continuously frees the lock for
        /// only microseconds at a time, which a single attempt would often miss.
        const YIELDS: u32 = 7;
        /// The longest sleep, in milliseconds. Newer writers can overtake us while we sleep, but
        /// shorter sleeps cost throughput (see `docs/decisions/sqlite.md`).
        const MAX_PAUSE_MS: u64 = 4;
        self.blocked_since.get_or_insert_with(Instant::now);
        let remaining = self.remaining();
        if remaining.is_zero() {
            return Err(reason.into_error(operation));
        }
        let pauses = self.attempts / (YIELDS + 1);
        if self.attempts % (YIELDS + 1) < YIELDS {
            tokio::task::yield_now().await;
        } else {
            current_runtime(operation)?;
            let max_ms = (1 << pauses.min(8)).min(MAX_PAUSE_MS);
            let pause = Duration::from_millis(fastrand::u64(1..=max_ms));
            tokio::time::sleep(pause.min(remaining)).await;
        }
        self.attempts += 1;
        Ok(())
    }
}
