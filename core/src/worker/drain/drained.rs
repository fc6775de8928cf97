//! The result of a drain.

use std::fmt;
use std::ops::Deref;

use crate::engine::{Engine, locked};
use crate::worker::{Shared, Summary};

/// The result of a drain. Dereferences to its [`Summary`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// Attempt counts by outcome.
    pub summary: Summary,
    /// The failed attempts, in the order they finished. A failed batch of events isn't listed
    /// itself. Its events are retried one by one, and those failures are listed.
    pub failures: Vec<FailedAttempt>,
}

impl Deref for Drained {
    type Target = Summary;

    fn deref(&self) -> &Summary {
        &self.summary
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

impl<E: Engine> Shared<E> {
    /// Records a failed attempt. Does nothing outside a drain.
    pub(crate) fn record_failure(&self, queue: &str, id: i64, attempt: i64, error: &str) {
        if let Some(failures) = &self.failures {
            locked(failures).push(FailedAttempt {
                queue: queue.to_owned(),
                id,
                attempt,
                error: error.to_owned(),
            });
        }
    }

    pub(super) fn drained(&self) -> Drained {
        let failures = self.failures.as_ref();
        Drained {
            summary: self.counters.summary(),
            failures: failures.map_or_else(Vec::new, |all| std::mem::take(&mut *locked(all))),
        }
    }
}
