//! Handlers: their arguments and results.

use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use super::upkeep::report::Reports;
use crate::engine::{Engine, Job, StreamEvent};

use crate::stop::StopToken;
use crate::tx::Tx;
use crate::user_code;

/// One attempt at a job, as a handler gets it. Dereferences to the [`Job`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Attempt<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
    pub state: S,
    /// Cancelled when the attempt should end: the worker stops, the claim is lost, the job was
    /// cancelled or has expired, or the attempt has reached its time limit.
    pub cancel: StopToken,
    job: Arc<Job>,
    pub(crate) reports: Arc<Reports>,
}

impl<S> Attempt<S> {
    pub(crate) fn new(state: S, cancel: StopToken, job: Arc<Job>, reports: Arc<Reports>) -> Self {
        Self {
            state,
            cancel,
            job,
            reports,
        }
    }

    /// Returns the job as it was claimed.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }
}

impl<S> Deref for Attempt<S> {
    type Target = Job;

    fn deref(&self) -> &Job {
        &self.job
    }
}

/// An event in its transaction, as a consumer's handler gets it. Dereferences to the [`StreamEvent`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Received<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
    pub state: S,
    event: StreamEvent,
}

impl<S> Received<S> {
    pub(crate) fn new(state: S, event: StreamEvent) -> Self {
        Self { state, event }
    }
}

impl<S> Deref for Received<S> {
    type Target = StreamEvent;

    fn deref(&self) -> &StreamEvent {
        &self.event
    }
}

/// Outcome of an attempt that did not fail unexpectedly.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The job is done.
    Done,
    /// The job runs again after this time, rounded up to whole seconds. The attempt does not count.
    Snooze(Duration),
    /// The attempt has failed. The job runs again after this time, rounded up to whole seconds.
    Retry {
        /// Time until the next attempt.
        after: Duration,
        /// The job's last error.
        error: String,
    },
    /// The job has failed for good and becomes a dead letter.
    Fail {
        /// The job's last error.
        error: String,
    },
}

/// The job is done: the short form of [`Outcome::Done`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Done;

/// A handler may end with `Ok(())`.
impl From<()> for Outcome {
    fn from((): ()) -> Self {
        Self::Done
    }
}

impl From<Done> for Outcome {
    fn from(_: Done) -> Self {
        Self::Done
    }
}

/// Failure of an attempt. Every error converts to it, so that `?` works in a handler. The job is
/// retried after its back-off, with the text of `{:#}` as its last error. That has the causes of this
/// library's errors and of those of anyhow and eyre. [`Failure::with_causes`] adds those of any other.
///
/// It does not implement `Error` itself, because that would forbid the conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    error: String,
    /// The attempt was interrupted by the worker or the database, not by the handler.
    interrupted: bool,
}

impl Failure {
    /// Creates a failure from an error and its chain of sources.
    ///
    /// ```
    /// # use alkstore::worker::{Done, Failure};
    /// #[derive(Debug, thiserror::Error)]
    /// #[error("sending failed")]
    /// struct NotSent(#[source] std::io::Error);
    ///
    /// let sent: Result<(), _> = Err(NotSent(std::io::Error::other("no route")));
    /// let failure = sent.map_err(Failure::with_causes).unwrap_err();
    /// assert_eq!(failure.message(), "sending failed: no route");
    /// ```
    pub fn with_causes<'e>(
        error: impl Into<Box<dyn std::error::Error + Send + Sync + 'e>>,
    ) -> Self {
        let error = error.into();
        let mut text = user_code::error_text(&error);
        // The limit ends a chain that leads back to itself.
        for cause in std::iter::successors(error.source(), |cause| cause.source()).take(32) {
            let cause = user_code::error_text(cause);
            // Many errors repeat the text of their source.
            if !text.ends_with(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        text.into()
    }

    /// Creates the failure of an attempt that does not count.
    pub(crate) fn interrupted(error: &impl Display) -> Self {
        Self {
            error: format!("{error:#}"),
            interrupted: true,
        }
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.interrupted
    }

    /// Returns the text of the error.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.error
    }
}

impl<X: Display> From<X> for Failure {
    fn from(error: X) -> Self {
        Self {
            error: user_code::error_text(error),
            interrupted: false,
        }
    }
}

/// Result of an attempt, see [`Worker::around`](super::Worker::around).
pub type AttemptResult = Result<Outcome, Failure>;

/// A handler that runs in a transaction. Implemented for functions and async closures with these
/// arguments: the transaction, the [`Attempt`] or [`Received`] event, and the payload.
///
/// A closure must name the types of its arguments, as in `async |tx: &mut Tx<_>, _: Attempt<_>, name: String|`.
/// Otherwise the compiler asks for type annotations, or finds this implementation "not general enough".
/// [`Worker::queue_tx_fn`](super::Worker::queue_tx_fn) and [`Worker::stream_fn`](super::Worker::stream_fn) infer them.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a handler for a transaction",
    label = "write `async |tx: &mut Tx<_>, attempt: {A}, payload: {T}| {{ …; Ok(()) }}`",
    note = "a function returns `Result<(), alkstore::worker::Failure>`, to which `?` converts every error"
)]
pub trait TxHandler<'t, E: Engine, A, T>: Send + Sync {
    /// Result of an attempt.
    type Output: Into<Outcome>;
    /// Future of an attempt, which may borrow the transaction.
    type Future: Future<Output = Result<Self::Output, Failure>> + Send + 't;

    /// Runs an attempt.
    fn call(&self, tx: &'t mut Tx<E>, attempt: A, payload: T) -> Self::Future;
}

impl<'t, E, A, T, F, Fut, O> TxHandler<'t, E, A, T> for F
where
    E: Engine,
    F: Fn(&'t mut Tx<E>, A, T) -> Fut + Send + Sync,
    Fut: Future<Output = Result<O, Failure>> + Send + 't,
    O: Into<Outcome>,
{
    type Output = O;
    type Future = Fut;

    fn call(&self, tx: &'t mut Tx<E>, attempt: A, payload: T) -> Fut {
        self(tx, attempt, payload)
    }
}
