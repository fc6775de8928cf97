//! Handler arguments for unit tests that don't use a store.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::engine::{Job, JobState, StreamEvent, locked};
use crate::error::Result;
use crate::options::QueueOpts;
use crate::payload;
use crate::stop::StopToken;
use crate::worker::{Attempt, AttemptBatch, Received, ReceivedBatch, Reports};

/// The queue or stream name that test jobs and events report.
const NAME: &str = "test";

/// Creates an [`Attempt`] for calling a job handler directly.
///
/// It represents the first attempt at job 1 in the queue `test`. Pass the handler a clone if you
/// want to inspect the [output](output_of) or [progress](progress_of) afterwards.
///
/// A `handle_tx` handler also needs a transaction from [`Store::begin_tx`](crate::Store::begin_tx).
///
/// Steps, waits and compensations need a database, so they return an error. Test a workflow with
/// [`Worker::drain_for`](crate::worker::Worker::drain_for) instead.
///
/// ```
/// use alkstore::testing::{attempt, output_of};
/// use alkstore::worker::{Attempt, Failure};
///
/// async fn add(attempt: Attempt<()>, (a, b): (i64, i64)) -> Result<(), Failure> {
///     Ok(attempt.output(&(a + b))?)
/// }
///
/// # futures::FutureExt::now_or_never(async {
/// let attempt = attempt(()).with_attempts(2).with_header("tenant", "ada");
/// add(attempt.clone(), (1, 2)).await.unwrap();
/// assert_eq!(output_of(&attempt).unwrap(), Some(3));
/// # }).unwrap();
/// ```
pub fn attempt<S>(state: S) -> Attempt<S> {
    let mut job = Job::new(1, NAME, Vec::new());
    job.state = JobState::Processing;
    job.attempts = 1;
    job.claims = 1;
    let settings = QueueOpts::default().settings();
    job.max_attempts = settings.map_or(1, |settings| settings.max_attempts);
    let reports = Reports::without_store(NAME);
    Attempt::new(state, StopToken::new(), Arc::new(job), Arc::new(reports))
}

/// Creates a [`Received`] for calling a stream handler directly. It represents the event at offset
/// 1 in the stream `test`.
///
/// ```
/// let event = alkstore::testing::received(()).with_offset(7).with_key("ada");
/// assert_eq!((event.offset, event.key.as_deref()), (7, Some("ada")));
/// ```
pub fn received<S>(state: S) -> Received<S> {
    Received::new(state, StreamEvent::new(NAME, 1, Vec::new(), 0))
}

/// Creates an [`AttemptBatch`] for calling a batch handler directly. The jobs have ids `1..=jobs`
/// and are all on their first attempt.
///
/// ```
/// let batch = alkstore::testing::attempt_batch((), 3);
/// assert_eq!((batch.len(), batch[2].id, batch[2].attempts), (3, 3, 1));
/// ```
pub fn attempt_batch<S: Clone>(state: S, jobs: u32) -> AttemptBatch<S> {
    let attempts = (1..=jobs).map(|id| {
        let mut attempt = attempt(state.clone());
        Arc::make_mut(&mut attempt.job).id = id.into();
        attempt
    });
    let attempts = attempts.collect();
    AttemptBatch { state, attempts }
}

/// Creates a [`ReceivedBatch`] for calling a stream's batch handler directly. The events have
/// offsets `1..=events`.
///
/// ```
/// let batch = alkstore::testing::received_batch((), 3);
/// assert_eq!((batch.len(), batch[2].offset), (3, 3));
/// ```
pub fn received_batch<S>(state: S, events: u32) -> ReceivedBatch<S> {
    let events = (1..=events).map(|offset| received(()).with_offset(offset.into()).event);
    let events = events.collect();
    ReceivedBatch { state, events }
}

/// Returns the last output that was set on an [`attempt`] or its clones.
///
/// # Errors
///
/// [`Error::Codec`](crate::Error::Codec) if the value can't be deserialized as `T`.
pub fn output_of<T: DeserializeOwned>(attempt: &Attempt<impl Sized>) -> Result<Option<T>> {
    let output = locked(&attempt.reports.output).clone();
    output.as_deref().map(payload::decode).transpose()
}

/// Returns the last progress that was reported on an [`attempt`] or its clones.
///
/// # Errors
///
/// [`Error::Codec`](crate::Error::Codec) if the value can't be deserialized as `T`.
pub fn progress_of<T: DeserializeOwned>(attempt: &Attempt<impl Sized>) -> Result<Option<T>> {
    let progress = attempt.reports.unsaved_progress(attempt);
    progress.as_deref().map(payload::decode).transpose()
}

/// # Testing
///
/// Methods for customizing a test [`attempt`]. They don't write to the database.
impl<S> Attempt<S> {
    /// Sets the number of attempts so far, this one included.
    #[must_use]
    pub fn with_attempts(mut self, attempts: i64) -> Self {
        Arc::make_mut(&mut self.job).attempts = attempts;
        self
    }

    /// Sets a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        Arc::make_mut(&mut self.job).headers.insert(name, value);
        self
    }
}

/// Methods for customizing a test event from [`received`]. They don't write to the database.
impl<S> Received<S> {
    /// Sets the offset.
    #[must_use]
    pub fn with_offset(mut self, offset: i64) -> Self {
        self.event.offset = offset;
        self
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.event.key = Some(key.into());
        self
    }

    /// Sets a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.event.headers.insert(name, value);
        self
    }
}
