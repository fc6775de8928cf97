//! The retry policy of `try_step`, and the stored form of its failures.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::{BranchId, LONGEST_WAIT};
use crate::error::{Result, refused, truncated};
use crate::options::{at_least, backoff, whole_seconds};
use crate::times::SECOND;
use crate::worker::Failure;

/// Keeps a long error well below the limit on a step's value, even after JSON escaping.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// How [`Attempt::try_step`](crate::worker::Attempt::try_step) retries its body.
///
/// ```
/// use alkstore::{MINUTE, SECOND, worker::StepRetry};
///
/// const BOOKING: StepRetry = StepRetry::attempts(5).backoff(SECOND).timeout(MINUTE);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct StepRetry {
    attempts: i64,
    backoff: Duration,
    backoff_max: Option<Duration>,
    timeout: Option<Duration>,
    pub(crate) is_cancellable: bool,
}

impl StepRetry {
    /// Allows this many tries in total, which must be at least 1.
    pub const fn attempts(attempts: i64) -> Self {
        Self {
            attempts,
            backoff: SECOND,
            backoff_max: None,
            timeout: None,
            is_cancellable: false,
        }
    }

    /// Sets the delay after the first failure, rounded up to whole seconds. The default is 1 second.
    ///
    /// As for jobs, the delay doubles with each failure and is randomly shortened by up to half.
    pub const fn backoff(mut self, first: Duration) -> Self {
        self.backoff = first;
        self
    }

    /// Sets the longest delay, which is an hour by default. Use the same value as for
    /// [`backoff`](Self::backoff) to get a constant delay.
    pub const fn backoff_max(mut self, longest: Duration) -> Self {
        self.backoff_max = Some(longest);
        self
    }

    /// Drops the body and counts a failure if one try takes this long, which must not be zero. By
    /// default there is no timeout. **A try that timed out may still have taken effect.**
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Lets a [cancellation request](crate::Workflow::request_cancel) end the delay between tries, as it
    /// ends a wait. Use this for polling.
    ///
    /// A workflow that owes [compensations](crate::worker::Attempt::add_compensation) doesn't need this.
    pub const fn cancellable(mut self) -> Self {
        self.is_cancellable = true;
        self
    }

    pub(crate) fn check(self) -> Result<()> {
        at_least("attempts", self.attempts, 1)?;
        if self.timeout == Some(Duration::ZERO) {
            return Err(refused("timeout", Duration::ZERO, "it must not be zero"));
        }
        Ok(())
    }

    pub(crate) async fn run<T>(
        self,
        body: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(limit) = self.timeout else {
            return body.await;
        };
        let result = tokio::time::timeout(limit.min(LONGEST_WAIT), body).await;
        result.unwrap_or_else(|_| Err(format!("timed out after {limit:?}").into()))
    }

    /// Returns the seconds until the next try, or `None` if this failure is final.
    pub(super) fn delay_after(self, failed: &FailedTries, has_jitter: bool) -> Option<i64> {
        let (first, longest) = (
            whole_seconds(self.backoff),
            self.backoff_max.map(whole_seconds),
        );
        let delay = || match has_jitter {
            true => backoff::delay(first, longest, failed.tries),
            false => *backoff::possible_delays(first, longest, failed.tries).end(),
        };
        (!failed.is_permanent && failed.tries < self.attempts).then(delay)
    }
}

/// The value of a step whose kind is `Retry` or `Failed`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailedTries {
    /// Whether a request ends the delay. Engines look for this at the start of the value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_cancellable: bool,
    /// When the tries began to fail, or to report "not yet". Engines look for this in the first 64 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<i64>,
    pub(super) tries: i64,
    pub(super) error: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_polling: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_permanent: bool,
    /// Set on the final failure if the job was never a child or a member. Failures that older releases stored
    /// lack it, and their errors may not name a later step. See [`Restart::only_retries`](crate::Restart::only_retries).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_standalone: bool,
    /// Set on the final failure if the job has a unique key, which a requeue can discard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_key: bool,
    /// Tells a restart that the order of the stored steps may not be the order of their effects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) branch: Option<BranchId>,
    /// Whether the step's branch keeps its place in `all_of`'s limit, because the last try returned
    /// [`Failure::retry_after`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_throttled: bool,
}

impl FailedTries {
    pub(super) fn new(tries: i64, last: &Failure) -> Self {
        Self {
            is_cancellable: false,
            since: None,
            is_standalone: false,
            has_key: false,
            branch: None,
            is_throttled: false,
            is_polling: last.is_not_yet(),
            tries,
            error: shortened(last.message()),
            is_permanent: last.is_permanent(),
        }
    }

    pub(super) fn into_failure(self, name: &str) -> Failure {
        let failure = super::in_step(name, self.error.into());
        if self.is_permanent {
            Failure::permanent(failure)
        } else {
            failure
        }
    }
}

pub(super) fn shortened(error: &str) -> String {
    truncated(error, MAX_ERROR_BYTES).to_owned()
}
