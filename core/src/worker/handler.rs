//! Boxed handlers, and what they return.

use std::time::Duration;

use futures::future::BoxFuture;

use super::failure::Failure;
use crate::engine::Engine;
use crate::tx::Tx;

/// What a handler wants to happen to its job or event.
///
/// In a transaction, every outcome except `Done` rolls back.
///
/// Delays are minimums. The job may run up to a second later, or up to two on Postgres if the delay
/// isn't a whole number of seconds. A stream consumer observes a delay only in the instance that
/// requested it, and treats `Fail` like any other failure.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The job is done.
    Done,
    /// The job runs again after this time. The attempt does not count.
    Snooze(Duration),
    /// The attempt has failed. The job runs again after this time, instead of the usual backoff, so its
    /// attempts can run out before `retry_for` has elapsed.
    Retry {
        /// Time until the next attempt.
        after: Duration,
        /// The job's last error.
        error: String,
    },
    /// The job has failed permanently, and is marked as dead without further retries.
    ///
    /// Prefer [`Failure::permanent`], which works with `?` and inside steps. The two differ for a whole
    /// batch: this outcome kills all its jobs, whereas after a failure, each job is rerun alone.
    ///
    /// An event can't be marked as dead, so a stream consumer counts this as one ordinary failed
    /// attempt. To skip the event's remaining attempts, return [`Failure::permanent`] instead.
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

/// Result of an attempt, see [`Worker::around`](super::Worker::around).
pub type AttemptResult = Result<Outcome, Failure>;

/// What a handler returns for a batch of jobs.
///
/// Return `()`, [`Done`] or an [`Outcome`] to treat all jobs alike, or a `Vec` with one outcome or
/// result per job. Each of these converts into `Outcomes`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcomes {
    /// The same outcome for every job.
    All(Outcome),
    /// One result per job, in batch order. If the list is too short, the remaining jobs fail.
    Each(Vec<AttemptResult>),
}

impl From<()> for Outcomes {
    fn from((): ()) -> Self {
        Self::All(Outcome::Done)
    }
}

impl From<Done> for Outcomes {
    fn from(_: Done) -> Self {
        Self::All(Outcome::Done)
    }
}

impl From<Outcome> for Outcomes {
    fn from(outcome: Outcome) -> Self {
        Self::All(outcome)
    }
}

impl From<Vec<Outcome>> for Outcomes {
    fn from(outcomes: Vec<Outcome>) -> Self {
        Self::Each(outcomes.into_iter().map(Ok).collect())
    }
}

impl<O: Into<Outcome>> From<Vec<Result<O, Failure>>> for Outcomes {
    fn from(results: Vec<Result<O, Failure>>) -> Self {
        Self::Each(
            results
                .into_iter()
                .map(|result| result.map(Into::into))
                .collect(),
        )
    }
}

/// A boxed handler with context `C`, input `I` and output `A`. Only this crate can name it.
#[allow(missing_debug_implementations, reason = "it is no part of the API")]
pub enum Handler<E: Engine, C, I, A> {
    /// Registered with `handle`.
    Plain(Box<dyn Fn(C, I) -> HandlerFuture<'static, A> + Send + Sync>),
    /// Registered with `handle_tx`.
    InTx(Box<TxCall<E, C, I, A>>),
}

type TxCall<E, C, I, A> = dyn for<'t> Fn(&'t mut Tx<E>, C, I) -> HandlerFuture<'t, A> + Send + Sync;
pub(crate) type HandlerFuture<'t, A> = BoxFuture<'t, Result<A, Failure>>;

impl<E: Engine, C, I, A> Handler<E, C, I, A> {
    pub(crate) fn is_in_tx(&self) -> bool {
        matches!(self, Self::InTx(_))
    }

    /// Calls the handler. Returns `None` if it needs a transaction and `tx` is `None`.
    pub(crate) fn call<'t>(
        &self,
        tx: Option<&'t mut Tx<E>>,
        context: C,
        input: I,
    ) -> Option<HandlerFuture<'t, A>> {
        Some(match self {
            Self::Plain(call) => call(context, input),
            Self::InTx(call) => call(tx?, context, input),
        })
    }
}

/// A function or async closure that takes a transaction, a context and an input.
///
/// This trait is implemented automatically. It names the returned future, so that the worker can
/// require it to be `Send`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transactional handler",
    label = "write `async move |tx, context, input| {{ …; Ok(()) }}`",
    note = "a handler function must take `&mut Tx<_>`, `{C}` and `{I}`, and return \
            `Result<(), alkstore::worker::Failure>`"
)]
pub trait TxFn<'t, E: Engine, C, I, O> {
    /// The handler's future, which may borrow the transaction.
    type Future: Future<Output = Result<O, Failure>> + Send + 't;

    /// Calls the handler.
    fn call_in(self, tx: &'t mut Tx<E>, context: C, input: I) -> Self::Future;
}

impl<'t, E, C, I, O, F, Fut> TxFn<'t, E, C, I, O> for F
where
    E: Engine,
    F: FnOnce(&'t mut Tx<E>, C, I) -> Fut,
    Fut: Future<Output = Result<O, Failure>> + Send + 't,
{
    type Future = Fut;

    fn call_in(self, tx: &'t mut Tx<E>, context: C, input: I) -> Fut {
        self(tx, context, input)
    }
}
