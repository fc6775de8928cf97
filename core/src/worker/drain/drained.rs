//! The result of a drain.

use std::ops::Deref;

use crate::engine::{Engine, locked};
use crate::worker::{FailedAttempt, Shared, Summary};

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

impl<E: Engine> Shared<E> {
    pub(super) fn drained(&self) -> Drained {
        let failures = self.failures.as_ref();
        Drained {
            summary: self.counters.summary(),
            failures: failures.map_or_else(Vec::new, |all| std::mem::take(&mut *locked(all))),
        }
    }
}
