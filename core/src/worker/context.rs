//! The context that a handler receives along with its payload.

mod steps;

use std::ops::Deref;
use std::sync::Arc;

use serde::Serialize;

use super::jobs::claimed::ClaimedJob;
use super::report::Reports;
use super::steps::Steps;
use crate::engine::{Job, StreamEvent, locked};
use crate::error::Result;
use crate::stop::StopToken;

/// One attempt at a job, as a handler gets it. Dereferences to the [`Job`]. Its [steps](Attempt::step) outlast it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Attempt<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
    pub state: S,
    /// Cancelled when the attempt should end: the worker stops, the claim is lost, the job was
    /// cancelled or has expired, or the attempt has reached its time limit.
    pub cancel: StopToken,
    pub(crate) job: Arc<Job>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) steps: Steps,
}

impl<S> Attempt<S> {
    pub(crate) fn new(state: S, cancel: StopToken, job: Arc<Job>, reports: Arc<Reports>) -> Self {
        Self {
            state,
            cancel,
            job,
            reports,
            steps: Steps::default(),
        }
    }

    pub(crate) fn of(state: S, claimed: &ClaimedJob) -> Self {
        // Discard an output from an earlier call, if the job is rerun after its batch failed.
        locked(&claimed.reports.output).take();
        let job = Arc::clone(&claimed.job);
        Self::new(state, claimed.token(), job, Arc::clone(&claimed.reports))
    }

    /// Returns the job as it was claimed.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Sets the result of the job, in place of an earlier one. It commits with the ack if this attempt succeeds and
    /// the queue has [`Policy::keep_done`](crate::Policy::keep_done), or the job is a [member](crate::JobBuilder::then).
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) and [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) as for a
    /// payload; [`Error::Database`](crate::Error::Database) if the engine lacks policies.
    ///
    /// ```
    /// # use alkstore::worker::{Attempt, Done, Failure};
    /// async fn add(attempt: Attempt<()>, (a, b): (i64, i64)) -> Result<Done, Failure> {
    ///     attempt.output(&(a + b))?;
    ///     Ok(Done)
    /// }
    /// ```
    pub fn output<T: Serialize + ?Sized>(&self, value: &T) -> Result<()> {
        self.reports.set_output(value)
    }

    /// Reports progress, without waiting. Others see the latest value in [`Job::progress`](crate::Job::progress)
    /// within a second, while the claim holds. On SQLite they do not while a transaction is open. The last value
    /// stays with a job that runs again or is dead.
    ///
    /// # Errors
    ///
    /// As for [`Attempt::output`], with a limit of 16 KiB.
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

/// The attempts of a batch, in the order of their payloads. Dereferences to them.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AttemptBatch<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
    pub state: S,
    pub(crate) attempts: Vec<Attempt<S>>,
}

impl<S> Deref for AttemptBatch<S> {
    type Target = [Attempt<S>];

    fn deref(&self) -> &[Attempt<S>] {
        &self.attempts
    }
}

/// The events of a batch, in the order of their payloads. Dereferences to them.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ReceivedBatch<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
    pub state: S,
    pub(crate) events: Vec<StreamEvent>,
}

impl<S> Deref for ReceivedBatch<S> {
    type Target = [StreamEvent];

    fn deref(&self) -> &[StreamEvent] {
        &self.events
    }
}

/// An event, as a consumer's handler gets it. Dereferences to the [`StreamEvent`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Received<S> {
    /// The application's state, see [`Store::worker`](crate::Store::worker).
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
