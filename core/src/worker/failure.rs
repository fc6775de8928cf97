//! The error type that handlers return.

mod causes;

use std::error::Error;
use std::fmt::{self, Display};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

use crate::user_code;
use causes::{Boxed, NOT_RETRIED, note_printed};

/// The error that a handler returns. Strings and errors convert into it, so `?` works in handlers.
///
/// The job is retried with backoff, and the error's message and causes are stored as its last error.
///
/// An error that was caused by a `Failure` keeps that failure's effect: its delay, or being permanent,
/// "not yet" or a cancellation. The failure must be among the error's sources, in a box, or be the only
/// one that the last source prints, at the end of its message. A failure that was turned into a string has
/// lost its effect.
///
/// ```
/// # use alkstore::worker::Failure;
/// #[derive(Debug, thiserror::Error)]
/// #[error("sending failed")]
/// struct NotSent(#[source] std::io::Error);
///
/// let failure = Failure::from(NotSent(std::io::Error::other("no route")));
/// assert_eq!(failure.message(), "sending failed: no route");
/// ```
///
/// An error must be `Send` and `Sync`. Convert any other with `to_string`.
///
/// The blanket conversion prevents `Failure` from implementing `Error` or `Display`. To print the
/// message, format a `&Failure` or use `Debug`. It also converts into a `String` or a boxed error.
///
/// ```
/// # use alkstore::worker::Failure;
/// let failure = Failure::from("no route");
/// assert_eq!(format!("{}", &failure), failure.to_string());
/// let error: Box<dyn std::error::Error> = failure.into();
/// assert_eq!(error.to_string(), "no route");
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Failure {
    error: String,
    kind: Kind,
    /// The retry delay that the handler requested, or zero.
    pub(crate) after: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Uses up one attempt.
    Ordinary,
    /// Caused by the worker or the database, not by the handler. Uses no attempt.
    Interrupted,
    /// A retry would fail in the same way, so the job dies at once.
    Permanent,
    /// A wait was ended by a cancellation request.
    Cancelled,
    /// See [`Failure::not_yet`].
    NotYet,
    /// A consumer's `Outcome::Retry`, whose delay replaces the backoff.
    ExactDelay,
}

impl Failure {
    /// Converts an error as `?` does. Use it to register a function that returns its own error type.
    ///
    /// ```
    /// # use alkstore::worker::{Failure, Worker};
    /// # use alkstore::{Engine, TypedQueue};
    /// async fn print(path: String) -> std::io::Result<()> { Ok(()) }
    ///
    /// # fn example<E: Engine>(worker: Worker<E, ()>, paths: TypedQueue<E, String>) -> Worker<E, ()> {
    /// worker.handle(paths.slots(1), async |_, path| print(path).await.map_err(Failure::with_causes))
    /// # }
    /// ```
    pub fn with_causes<'e>(error: impl Into<Box<dyn Error + Send + Sync + 'e>>) -> Self {
        let error = error.into();
        let failure = causes::describe(&*error);
        user_code::drop_quietly(error);
        failure
    }

    fn ordinary(error: String) -> Self {
        Self {
            error,
            kind: Kind::Ordinary,
            after: Duration::ZERO,
        }
    }

    /// Returns whether this failure has an effect that must survive in another error type.
    fn has_effect(&self) -> bool {
        match self.kind {
            Kind::Ordinary => !self.after.is_zero(),
            Kind::Interrupted | Kind::ExactDelay => false,
            Kind::Permanent | Kind::Cancelled | Kind::NotYet => true,
        }
    }

    /// Creates a failure that doesn't use up an attempt.
    pub(crate) fn interrupted(error: &impl Display) -> Self {
        Self {
            error: format!("{error:#}"),
            kind: Kind::Interrupted,
            after: Duration::ZERO,
        }
    }

    /// Prepends `text` to the message.
    pub(crate) fn with_prefix(mut self, text: &str) -> Self {
        self.error.insert_str(0, text);
        self
    }

    /// Creates an ordinary failure whose retry comes after `delay` or the usual backoff, whichever is
    /// longer. Use it to pass on a `Retry-After` header.
    ///
    /// Unlike [`Outcome::Retry`](super::Outcome::Retry), it never shortens the backoff, so retries
    /// last at least as long as [`retry_for`](crate::QueueOpts::retry_for) says. Return it from a job's or
    /// consumer's handler, or from a step's body. Jobs and steps round the delay up to whole seconds.
    ///
    /// As with any failure, the jobs of a batch or shared transaction are first rerun alone, without a
    /// delay. To avoid that in a batch, return one result per job. A consumer keeps its delay in memory,
    /// so another instance, a restart or the next `run_until_idle` may retry sooner.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use alkstore::worker::Failure;
    /// fn throttled(retry_after: Option<&str>) -> Failure {
    ///     let seconds = retry_after.and_then(|header| header.parse().ok()).unwrap_or(0);
    ///     Failure::retry_after(Duration::from_secs(seconds).min(alkstore::HOUR), "429 Too Many Requests")
    /// }
    /// assert_eq!(throttled(Some("10")).message(), "429 Too Many Requests");
    /// ```
    #[doc(alias = "429")]
    pub fn retry_after(delay: Duration, error: impl Into<Self>) -> Self {
        Self {
            kind: Kind::Ordinary,
            after: delay,
            ..error.into()
        }
    }

    /// Returns the delay given to [`Failure::retry_after`], unless it is zero.
    pub(crate) fn min_delay(&self) -> Option<Duration> {
        (self.kind != Kind::ExactDelay && !self.after.is_zero()).then_some(self.after)
    }

    pub(crate) fn with_exact_delay(self, after: Duration) -> Self {
        Self {
            kind: Kind::ExactDelay,
            after,
            ..self
        }
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.kind == Kind::Interrupted
    }

    /// Marks an error as not worth retrying.
    ///
    /// Returned from a handler, it makes the job die at once. Returned from the body of a
    /// [`try_step`](super::Attempt::try_step), it skips the remaining tries. A stream consumer
    /// that has a maximum number of attempts treats it as the event's last.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// async fn send(_: Attempt<()>, port: String) -> Result<(), Failure> {
    ///     let port: u16 = port.parse().map_err(Failure::permanent)?;
    ///     Ok(())
    /// }
    /// ```
    #[doc(alias = "non_retryable")]
    pub fn permanent(error: impl Into<Self>) -> Self {
        Self {
            kind: Kind::Permanent,
            ..error.into()
        }
    }

    /// Tells [`try_step`](super::Attempt::try_step) that the result which it is polling for isn't ready.
    ///
    /// This uses a try like any other error, but isn't logged, counted as a failure or added to the job's
    /// error history. So normal polling doesn't look like an outage. Anywhere else, it is an ordinary error.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure, StepRetry};
    /// # async fn export_link() -> Result<Option<String>, Failure> { Ok(None) }
    /// async fn await_export(run: &Attempt<()>) -> Result<String, Failure> {
    ///     let poll = async || export_link().await?.ok_or(Failure::not_yet("the export is running"));
    ///     run.try_step("poll", StepRetry::attempts(60), poll).await?
    /// }
    /// ```
    #[doc(alias = "poll")]
    pub fn not_yet(reason: impl Into<Self>) -> Self {
        Self {
            kind: Kind::NotYet,
            ..reason.into()
        }
    }

    pub(crate) fn is_not_yet(&self) -> bool {
        self.kind == Kind::NotYet
    }

    /// Replaces the message and keeps everything else, such as a delay or whether the failure is permanent.
    ///
    /// Use it in [middleware](super::Worker::around) to remove personal data before an error is stored and logged.
    /// A step's or a consumer's error doesn't pass through middleware first, so call it where that error arises.
    ///
    /// ```
    /// # use alkstore::worker::Failure;
    /// let failure = Failure::permanent("550 no mailbox ada@example.com");
    /// let failure = failure.map_message(|text| text.replace("ada@example.com", "(address)"));
    /// assert_eq!(failure, Failure::permanent("550 no mailbox (address)"));
    /// ```
    #[doc(alias = "redact", alias = "scrub")]
    #[must_use]
    pub fn map_message(self, map: impl FnOnce(String) -> String) -> Self {
        Self {
            error: map(self.error),
            ..self
        }
    }

    pub(crate) fn into_cancelled(self) -> Self {
        Self {
            kind: Kind::Cancelled,
            ..self
        }
    }

    /// Returns `true` if a wait failed because of
    /// [`Workflow::request_cancel`](crate::Workflow::request_cancel).
    ///
    /// After cleaning up, return the error to end the workflow as cancelled. Added context doesn't
    /// change that, so if the clean-up fails, return its error instead.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Failure};
    /// async fn hold_seat(mut run: Attempt<()>, seat: u32) -> Result<(), Failure> {
    ///     let slept = run.sleep("hold", alkstore::HOUR).await;
    ///     if slept.as_ref().is_err_and(Failure::is_cancelled) {
    ///         run.step("apologize", async || Ok(println!("seat {seat} is gone"))).await?;
    ///     }
    ///     slept
    /// }
    /// ```
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.kind == Kind::Cancelled
    }

    /// Returns whether this is `cancellation`, possibly after a trip through another error type. A string
    /// that adds to its text may be about a failed clean-up.
    pub(crate) fn passes_on(&self, cancellation: &Self) -> bool {
        // anyhow prints the source of a `Boxed` too.
        let with_source = || format!("{}: {NOT_RETRIED}", cancellation.error);
        self.is_cancelled()
            || self.kind == Kind::Ordinary
                && (self.error == cancellation.error || self.error == with_source())
    }

    pub(crate) fn is_permanent(&self) -> bool {
        self.kind == Kind::Permanent
    }

    /// Returns the error message.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.error
    }

    /// Returns a copy of the error message.
    #[must_use]
    #[allow(
        clippy::inherent_to_string,
        reason = "only a reference can implement `Display`"
    )]
    pub fn to_string(&self) -> String {
        self.error.clone()
    }
}

// A `Failure` converts into the box too. The `Display` bound excludes it, which keeps this from
// overlapping with `From<T> for T`.
impl<'e, X: Display + Into<Box<dyn Error + Send + Sync + 'e>>> From<X> for Failure {
    fn from(error: X) -> Self {
        Self::with_causes(error)
    }
}

impl From<&Self> for Failure {
    fn from(failure: &Self) -> Self {
        failure.clone()
    }
}

impl Display for &Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        note_printed(self);
        f.pad(&self.error)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        note_printed(self);
        f.write_str(&self.error)
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl From<Failure> for Box<dyn Error + Send + Sync> {
    fn from(failure: Failure) -> Self {
        if failure.has_effect() {
            Box::new(Boxed::new(failure))
        } else {
            failure.error.into()
        }
    }
}

impl From<Failure> for Box<dyn Error> {
    fn from(failure: Failure) -> Self {
        Box::<dyn Error + Send + Sync>::from(failure)
    }
}

/// Turns a panic in the application's code into a failure.
pub(crate) async fn catch_panic<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.unwrap_or_else(|panic| {
        let text = user_code::panic_text(panic);
        user_code::report_panic(&text);
        Err(format!("the handler panicked: {text}").into())
    })
}
