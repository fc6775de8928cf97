//! Counts of a worker's attempts.

use std::sync::atomic::{AtomicU64, Ordering};

/// Number of attempts of a worker by their end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Jobs that were done, and events that were processed.
    pub done: u64,
    /// Attempts that snoozed their job or event.
    pub snoozed: u64,
    /// Attempts that failed, and whose job or event is tried again.
    pub retried: u64,
    /// Attempts whose failure made their job a dead letter, and events that were skipped. A job that dies without an
    /// attempt of this worker, by its expiry or a lapse, is logged and not counted.
    pub dead: u64,
    /// Jobs that were released because the worker stopped, or because the database failed before the
    /// handler ran.
    pub released: u64,
    /// Attempts whose claim was lost before their end.
    pub lost: u64,
    /// Consumers that stopped after the last attempt at an event, which stays unprocessed.
    pub stopped: u64,
}

/// End of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Done,
    Snoozed,
    Retried,
    Dead,
    Released,
    Lost,
    /// The last attempt at an event has failed, and its consumer stops.
    Stopped,
}

impl End {
    /// Returns the name of the outcome in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Snoozed => "snoozed",
            Self::Retried => "retried",
            Self::Dead => "dead",
            Self::Released => "released",
            Self::Lost => "lost",
            Self::Stopped => "stopped",
        }
    }
}

/// Counters behind a [`Summary`].
#[derive(Debug, Default)]
pub(crate) struct Counters([AtomicU64; 7]);

impl Counters {
    pub(crate) fn add(&self, end: End, attempts: u64) {
        self.0[end as usize].fetch_add(attempts, Ordering::Relaxed);
    }

    pub(crate) fn summary(&self) -> Summary {
        let count = |end: End| self.0[end as usize].load(Ordering::Relaxed);
        Summary {
            done: count(End::Done),
            snoozed: count(End::Snoozed),
            retried: count(End::Retried),
            dead: count(End::Dead),
            released: count(End::Released),
            lost: count(End::Lost),
            stopped: count(End::Stopped),
        }
    }
}
