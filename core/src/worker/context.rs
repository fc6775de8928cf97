//! The context that a handler receives along with its payload.

mod debug;

use std::ops::Deref;
use std::sync::Arc;

use serde::Serialize;

use super::report::Reports;
use super::workflow::Steps;
use crate::engine::{Job, StreamEvent};
use crate::error::Result;
use crate::stop::StopToken;

/// The context that a handler receives for one attempt at a job.
///
/// Dereferences to the [`Job`]. Use [steps](Attempt::step) to keep results across attempts.
///
/// The `Debug` output of this and the other contexts has only names, ids and counts, so `#[instrument]`
/// can record it. That of the `Job` includes the payload.
#[derive(Clone)]
#[non_exhaustive]
pub struct Attempt<S> {
    /// The application state passed to [`Store::worker`](crate::Store::worker).
    pub state: S,
    /// Cancelled when the handler should stop: the shutdown grace period is over, the claim was
    /// lost, the job was cancelled or has expired, or the attempt has reached its run limit.
    ///
    /// On Windows, time that the computer spends asleep counts towards the run limit. So a job can
    /// time out when a laptop wakes up, and run again if it has attempts left.
    pub cancel: StopToken,
    pub(crate) job: Arc<Job>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) steps: Steps,
    /// The salt of the database's step keys.
    pub(crate) key_salt: Option<i64>,
}

impl Attempt<()> {
    pub(crate) fn with_state<S>(self, state: S) -> Attempt<S> {
        Attempt {
            state,
            cancel: self.cancel,
            job: self.job,
            reports: self.reports,
            steps: self.steps,
            key_salt: self.key_salt,
        }
    }
}

/// # The job, its output and its progress
impl<S> Attempt<S> {
    pub(crate) fn new(state: S, cancel: StopToken, job: Arc<Job>, reports: Arc<Reports>) -> Self {
        Self {
            state,
            cancel,
            job,
            reports,
            steps: Steps::default(),
            key_salt: None,
        }
    }

    /// Returns the job as it was claimed.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Sets the job's result, replacing any earlier value.
    ///
    /// If this attempt succeeds, the result is committed with the ack. It is only stored if the
    /// queue has [`Policy::keep_done`](crate::Policy::keep_done) or the job is a member of a
    /// [fan-in](crate::JobBuilder::then).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Codec`](crate::Error::Codec) or
    /// [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) under the same rules as for
    /// payloads, and [`Error::Database`](crate::Error::Database) if the engine doesn't support
    /// policies. If the handler passes on one of the first two, the job fails
    /// [permanently](super::Failure::permanent), because a retry would only repeat its work.
    ///
    /// Don't call this inside a [step](Attempt::step), because a replay would skip it. The workflow then fails
    /// permanently when the step's body ends, without saving the step. Return the value from the step instead.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Done, Failure};
    /// async fn add(attempt: Attempt<()>, (a, b): (i64, i64)) -> Result<Done, Failure> {
    ///     attempt.output(&(a + b))?;
    ///     Ok(Done)
    /// }
    /// ```
    pub fn output<T: Serialize + ?Sized>(&self, value: &T) -> Result<()> {
        self.steps.note_output();
        self.reports.set_output(value)
    }

    /// Reports the job's progress, without waiting for it to be saved.
    ///
    /// While the claim is valid, the latest value appears in
    /// [`Job::progress`](crate::Job::progress) within a second. On SQLite, it can't be saved while
    /// a transaction is open. The job keeps the last value if it runs again or dies.
    ///
    /// A value that can't be encoded, such as NaN, or that takes 16 KiB or more, is skipped. The
    /// first one in an attempt is logged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Database`](crate::Error::Database) if the engine doesn't support policies.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Done, Failure};
    /// async fn export(attempt: Attempt<()>, pages: u32) -> Result<Done, Failure> {
    ///     for page in 0..pages {
    ///         attempt.progress(&(100 * page / pages))?;
    ///     }
    ///     Ok(Done)
    /// }
    /// ```
    pub fn progress<T: Serialize + ?Sized>(&self, value: &T) -> Result<()> {
        self.reports.set_progress(&self.job, value)
    }
}

impl<S> Deref for Attempt<S> {
    type Target = Job;

    fn deref(&self) -> &Job {
        &self.job
    }
}

/// The context for a batch of jobs. Dereferences to a slice of [`Attempt`]s, in payload order.
#[derive(Clone)]
#[non_exhaustive]
pub struct AttemptBatch<S> {
    /// The application state passed to [`Store::worker`](crate::Store::worker).
    pub state: S,
    pub(crate) attempts: Vec<Attempt<S>>,
}

impl<S: Clone> AttemptBatch<S> {
    pub(crate) fn new(state: &S, attempts: Vec<Attempt<()>>) -> Self {
        let with_state = |attempt: Attempt<()>| attempt.with_state(state.clone());
        Self {
            state: state.clone(),
            attempts: attempts.into_iter().map(with_state).collect(),
        }
    }
}

impl<S> Deref for AttemptBatch<S> {
    type Target = [Attempt<S>];

    fn deref(&self) -> &[Attempt<S>] {
        &self.attempts
    }
}

/// The context for a batch of events. Dereferences to a slice of events, in payload order.
#[derive(Clone)]
#[non_exhaustive]
pub struct ReceivedBatch<S> {
    /// The application state passed to [`Store::worker`](crate::Store::worker).
    pub state: S,
    pub(crate) events: Vec<StreamEvent>,
}

impl<S> Deref for ReceivedBatch<S> {
    type Target = [StreamEvent];

    fn deref(&self) -> &[StreamEvent] {
        &self.events
    }
}

/// The context that a consumer's handler receives. Dereferences to the [`StreamEvent`].
#[derive(Clone)]
#[non_exhaustive]
pub struct Received<S> {
    /// The application state passed to [`Store::worker`](crate::Store::worker).
    pub state: S,
    pub(crate) event: StreamEvent,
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
