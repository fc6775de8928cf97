//! The result of a drain.

use std::error::Error;
use std::fmt;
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

impl Drained {
    /// Returns the counts if no attempt failed.
    ///
    /// A drain succeeds even if handlers return errors. Call this to fail the test instead.
    ///
    /// # Errors
    ///
    /// Returns an error that lists all [`failures`](Self::failures), even those whose retry
    /// succeeded. `?` converts it to [`Failure`](crate::worker::Failure), `anyhow::Error` or
    /// `Box<dyn Error>`. In a test that returns another error type, unwrap it.
    ///
    /// ```
    /// # use alkstore::Engine;
    /// # use alkstore::worker::{Failure, Worker};
    /// # async fn example<E: Engine>(worker: Worker<E, ()>) -> Result<(), Failure> {
    /// let summary = worker.drain_now().await?.into_result()?;
    /// assert_eq!(summary.done, 1);
    /// # Ok(()) }
    /// ```
    pub fn into_result(self) -> Result<Summary, impl Error + Send + Sync + 'static> {
        if self.failures.is_empty() {
            Ok(self.summary)
        } else {
            Err(FailedAttempts(self.failures))
        }
    }
}

struct FailedAttempts(Vec<FailedAttempt>);

impl fmt::Display for FailedAttempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.len() {
            1 => f.write_str("1 attempt failed:")?,
            count => write!(f, "{count} attempts failed:")?,
        }
        self.0.iter().try_for_each(|failed| write!(f, "\n{failed}"))
    }
}

// The test harness prints errors with `Debug`, which would escape an assertion's line breaks.
impl fmt::Debug for FailedAttempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for FailedAttempts {}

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
