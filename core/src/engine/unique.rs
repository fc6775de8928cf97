//! Unique jobs: the values that the library and an engine exchange.

use crate::engine::Enqueue;

/// Policy of an enqueue whose key belongs to a live job.
///
/// A run that has begun counts as processing. On Postgres, so does a ready job that a claim has found held by a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnConflict {
    /// The live job stays as it is.
    #[default]
    Keep,
    /// A waiting or pending job gets the new payload, time, priority and options. A job that is processing
    /// stays as it is.
    Replace,
    /// A waiting or pending job is replaced. A job that is processing runs again after it has ended, with the
    /// new payload and options.
    RunAgain,
}

/// A job to insert unless its key is taken. A key is taken by a live job of the queue, and for a
/// time after that job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedEnqueue<'a> {
    /// The job.
    pub job: Enqueue<'a>,
    /// The key within the job's queue.
    pub key: &'a str,
    /// Policy if the key is taken.
    pub on_conflict: OnConflict,
    /// Seconds for which the key stays taken after the job has ended.
    pub unique_for_s: i64,
    /// Debounces the job: one that replaces an unclaimed job or a next run keeps the `created_at` of that, and is ready at
    /// the latest this many seconds after it. A job that has failed or snoozed since does not count.
    pub longest_s: Option<i64>,
    /// With [`OnConflict::Keep`], the call does not wait for another transaction that is changing the key. It returns
    /// [`EnqueueOutcome::Kept`], with the id 0 if it sees no job that may still run.
    pub gives_way: bool,
}

/// Result of an enqueue with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Enqueued {
    /// Id of the job that has the key.
    pub id: i64,
    /// Effect on the job.
    pub outcome: EnqueueOutcome,
}

impl Enqueued {
    /// Creates a result, for engines.
    ///
    /// ```
    /// use alkstore::{EnqueueOutcome, Enqueued};
    ///
    /// assert_eq!(Enqueued::new(7, EnqueueOutcome::New).id, 7);
    /// ```
    #[must_use]
    pub fn new(id: i64, outcome: EnqueueOutcome) -> Self {
        Self { id, outcome }
    }
}

/// Effect of an enqueue with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EnqueueOutcome {
    /// A new job was enqueued.
    New,
    /// The key is taken, and nothing changed.
    Kept,
    /// The waiting or pending job of the key was replaced.
    Replaced,
    /// The job of the key is processing. It runs again with the new payload, as a job with an id of its
    /// own.
    WillRunAgain,
}
