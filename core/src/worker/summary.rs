//! What a worker reports about its attempts.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// A worker's attempt counts, by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Jobs that were done, and events that were processed.
    pub done: u64,
    /// Attempts that snoozed their job or event, or that suspended or continued their workflow.
    pub snoozed: u64,
    /// Attempts that failed and will be retried.
    pub retried: u64,
    /// Jobs that died from a failed attempt, and events that were skipped. Jobs that die without an
    /// attempt by this worker, because the job or its lease expired, are logged but not counted.
    pub dead: u64,
    /// Jobs that were released because the worker stopped, a prefetched job didn't start in time, or the
    /// database failed before the handler ran. The jobs of a claim that shutdown interrupts are released without being counted.
    pub released: u64,
    /// Attempts that lost their claim before finishing.
    pub lost: u64,
    /// Consumers that stopped because an event ran out of attempts, which leaves it unprocessed, or
    /// because they were deleted.
    pub stopped: u64,
    /// Jobs that this worker ended because of a cancellation request, including sagas that it rolled
    /// back. A saga that is rolled back after a failure counts as `dead`.
    pub cancelled: u64,
    /// Signals that done or cancelled workflows never received.
    pub unconsumed_signals: u64,
    /// Whether [`run_until_idle`](super::Worker::run_until_idle) left jobs that are due, because of a
    /// rate, a limit, a pause or its stop token. Delays and backoffs don't count. It is also `true` if a
    /// limited or paused queue has over 1,000 waiting jobs, and is always `false` after `run`.
    pub has_work_left: bool,
}

/// How an attempt ended.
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
    Cancelled,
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
            Self::Cancelled => "cancelled",
        }
    }
}

/// Counters behind a [`Summary`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    by_end: [AtomicU64; 8],
    unconsumed_signals: AtomicU64,
}

impl Counters {
    pub(crate) fn add(&self, end: End, attempts: u64) {
        self.by_end[end as usize].fetch_add(attempts, Ordering::Relaxed);
    }

    pub(crate) fn add_unconsumed_signals(&self, signals: u64) {
        self.unconsumed_signals
            .fetch_add(signals, Ordering::Relaxed);
    }

    pub(crate) fn summary(&self) -> Summary {
        let count = |end: End| self.by_end[end as usize].load(Ordering::Relaxed);
        Summary {
            done: count(End::Done),
            snoozed: count(End::Snoozed),
            retried: count(End::Retried),
            dead: count(End::Dead),
            released: count(End::Released),
            lost: count(End::Lost),
            stopped: count(End::Stopped),
            cancelled: count(End::Cancelled),
            unconsumed_signals: self.unconsumed_signals.load(Ordering::Relaxed),
            has_work_left: false,
        }
    }
}

/// An attempt at a job or an event that failed in a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// Queue or outbox of the job, or stream of the event.
    pub queue: String,
    /// Id of the job, or offset of the event.
    pub id: i64,
    /// The attempt number, starting at 1.
    pub attempt: i64,
    /// Text of the error or panic.
    pub error: String,
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queue = &self.queue;
        let id = self.id;
        let attempt = self.attempt;
        write!(f, "{queue} {id}, attempt {attempt}: {}", self.error)
    }
}
