//! Types for unique jobs.

use crate::engine::Enqueue;

/// What to do when enqueueing a job whose unique key already belongs to a live job.
///
/// A workflow that has begun counts as processing. On Postgres, so does a ready job that a claim
/// found locked by a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnConflict {
    /// The live job stays as it is.
    #[default]
    Keep,
    /// A waiting or pending job gets the new payload, time, priority and options. A job that is
    /// processing stays as it is.
    Replace,
    /// A waiting or pending job is replaced. A job that is processing runs again after it has
    /// ended, with the new payload and options.
    RunAgain,
}

/// A job to insert unless its unique key is taken. A key is taken within its queue while its job is
/// live, and for `unique_for_s` seconds afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyedEnqueue<'a> {
    /// The job.
    pub job: Enqueue<'a>,
    /// The key within the job's queue.
    pub key: &'a str,
    /// What to do if the key is taken.
    pub on_conflict: OnConflict,
    /// Seconds for which the key stays taken after the job has ended.
    pub unique_for_s: i64,
    /// The maximum debounce delay in seconds.
    ///
    /// If set, a job that replaces an unclaimed job or a rerun inherits its `created_at`, and
    /// becomes ready at most this long after that time. This doesn't apply if the replaced job has
    /// since failed or snoozed.
    pub longest_s: Option<i64>,
    /// With [`OnConflict::Keep`], don't wait for another transaction that is changing the key.
    /// Return [`EnqueueOutcome::Kept`] instead, with id 0 if no job that could still run is
    /// visible.
    pub gives_way: bool,
}

impl<'a> KeyedEnqueue<'a> {
    /// Creates a request that doesn't debounce, and whose key is free as soon as its job finishes.
    #[must_use]
    pub fn new(job: Enqueue<'a>, key: &'a str, on_conflict: OnConflict) -> Self {
        Self {
            job,
            key,
            on_conflict,
            unique_for_s: 0,
            longest_s: None,
            gives_way: false,
        }
    }
}

/// The result of enqueueing a unique job.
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

/// What enqueueing a unique job did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EnqueueOutcome {
    /// A new job was enqueued.
    New,
    /// The key is taken, and nothing changed.
    Kept,
    /// The waiting or pending job that held the key was replaced.
    Replaced,
    /// The job that holds the key is processing. It will run again with the new payload and a new
    /// id.
    WillRunAgain,
}
