//! Jobs: the values that the library and an engine exchange, and the operations of an engine on them.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::engine::backend::{Backend, Results, Scope};
use crate::engine::unique::{Enqueued, UniqueJob};
use crate::error::{Error, Result};
use crate::headers::Headers;
use crate::options::JobSettings;
use crate::payload;

/// Time at which a job is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAt {
    /// At once: the engine's current second.
    Now,
    /// After this many seconds; the sum saturates.
    After(i64),
    /// At this unix second.
    At(i64),
}

impl RunAt {
    /// Returns the unix second at which the job is ready, for a clock that shows `now`.
    #[must_use]
    pub fn resolve(self, now: i64) -> i64 {
        match self {
            Self::Now => now,
            Self::After(delay) => now.saturating_add(delay),
            Self::At(run_at) => run_at,
        }
    }
}

/// A job to insert.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewJob<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The encoded payload, stored as it is.
    pub payload: &'a [u8],
    /// Time at which the job is ready.
    pub run_at: RunAt,
    /// Priority; higher is claimed first.
    pub priority: i64,
    /// Seconds from the enqueue to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings that the job carries from its queue's options.
    pub settings: JobSettings,
    /// The encoded headers, if there are any, stored as they are.
    pub headers: Option<&'a str>,
}

/// A request to claim jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimRequest<'a> {
    /// The queue.
    pub queue: &'a str,
    /// Name of the worker that claims.
    pub worker: &'a str,
    /// Maximum number of jobs to claim; at least 1.
    pub limit: i64,
}

/// Identity of one claim of one job. Each claim adds one to the job's number of claims, which never
/// decreases, so a pair of id and number is never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimId<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The job's id.
    pub id: i64,
    /// Number of claims of the job, this one included.
    pub claims: i64,
}

/// Outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The job is done and is deleted.
    Done,
    /// The job is pending again after a delay.
    Retry {
        /// Delay in seconds; the sum saturates.
        delay: i64,
        /// The last error.
        error: &'a str,
    },
    /// The job is pending again after a delay. The attempt does not count, and the last error stays.
    /// Without a delay the job keeps its place in the queue.
    Release {
        /// Delay in seconds; the sum saturates.
        delay: i64,
    },
    /// The job is moved to dead storage.
    Dead {
        /// The last error.
        error: &'a str,
    },
}

/// The end of one claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Completion<'a> {
    /// The claim to end.
    pub claim: ClaimId<'a>,
    /// The attempt's outcome.
    pub outcome: Outcome<'a>,
    /// `true` if the job has a unique key, which its end frees.
    pub unique: bool,
}

/// Maximum number of lapsed claims that one claim request ends.
pub const MAX_LAPSED_PER_CLAIM: i64 = 1000;

/// Maximum number of expired jobs that one claim request moves to dead storage.
pub const MAX_EXPIRED_PER_CLAIM: i64 = 200;

/// Maximum number of expired jobs that a claim request moves to dead storage if it also hands out
/// as many jobs as it asked for. With more of them it moves none, so that its cost does not grow
/// with their number.
pub const MAX_EXPIRED_PER_FULL_CLAIM: i64 = 16;

/// The last error of a job whose claims lapsed until no attempts were left.
pub const MAX_ATTEMPTS_EXCEEDED: &str = "max attempts exceeded";

/// Text that an engine puts before the last error of a job, once, when its claim lapses and it is pending
/// again. A job without an error keeps none. See [`Job::has_lapsed`].
pub const LAPSED_AFTER: &str = "the lease lapsed; an earlier attempt failed: ";

/// The last error of a job that was not done before its expiry.
pub const EXPIRED: &str = "expired";

/// State of a job. An acked or cancelled job is deleted and has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// Not claimed: ready, or waiting for its `run_at`.
    Pending,
    /// Claimed. The claim may have lapsed.
    Processing,
    /// Dead letter: failed for good, out of attempts, or expired.
    Dead,
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "pending",
            Self::Processing => "processing",
            Self::Dead => "dead",
        })
    }
}

/// A job as it was when it was read. Times are unix seconds.
///
/// It is a value: only the [`JobHandle`](crate::JobHandle) of a claim can act on the job. Serialized, the
/// payload is its text, or an array of its bytes if they are not UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Id, unique in the database and never reused.
    pub id: i64,
    /// Queue that the job is in.
    pub queue: String,
    /// State of the job.
    pub state: JobState,
    /// Encoded payload, byte for byte as it was enqueued.
    #[serde(with = "payload::text")]
    pub payload: Vec<u8>,
    /// Priority; higher is claimed first.
    pub priority: i64,
    /// Time at which the job is ready.
    pub run_at: i64,
    /// Number of claims so far. It never decreases.
    pub claims: i64,
    /// Number of attempts so far. Each claim adds one, and a release takes one back.
    pub attempts: i64,
    /// Maximum number of attempts.
    pub max_attempts: i64,
    /// Worker that holds the job, or that held a dead job last.
    pub worker_id: Option<String>,
    /// Time of the last claim.
    pub claimed_at: Option<i64>,
    /// Deadline of the claim, which holds up to and including this second. `None` without a claim.
    pub claim_expires_at: Option<i64>,
    /// Time of the enqueue.
    pub created_at: i64,
    /// Time at which the job expires; `None` is never.
    pub expires_at: Option<i64>,
    /// Lease of a claim in seconds.
    pub visibility_timeout_s: i64,
    /// Base of the retry delay in seconds.
    pub backoff_base_s: i64,
    /// Maximum of the retry delay in seconds; `None` is an hour.
    pub backoff_max_s: Option<i64>,
    /// Seconds for which the dead job is kept; `None` is for ever.
    pub dead_letter_retention_s: Option<i64>,
    /// Headers that the job was enqueued with.
    pub headers: Headers,
    /// Key of a job that was enqueued with one.
    pub unique_key: Option<String>,
    /// Error of the last failed attempt.
    pub last_error: Option<String>,
    /// Time at which the job died.
    pub died_at: Option<i64>,
}

impl Job {
    /// Creates a pending job with empty fields, for engines to fill in.
    ///
    /// ```
    /// use alkstore::{Job, JobState};
    ///
    /// let mut job = Job::new(7, "mail", b"1".to_vec());
    /// assert_eq!((job.state, job.attempts), (JobState::Pending, 0));
    /// job.attempts = 1;
    /// ```
    #[must_use]
    pub fn new(id: i64, queue: impl Into<String>, payload: Vec<u8>) -> Self {
        Self {
            id,
            queue: queue.into(),
            state: JobState::Pending,
            payload,
            priority: 0,
            run_at: 0,
            claims: 0,
            attempts: 0,
            max_attempts: 0,
            worker_id: None,
            claimed_at: None,
            claim_expires_at: None,
            created_at: 0,
            expires_at: None,
            visibility_timeout_s: 0,
            backoff_base_s: 0,
            backoff_max_s: None,
            dead_letter_retention_s: None,
            headers: Headers::new(),
            unique_key: None,
            last_error: None,
            died_at: None,
        }
    }

    /// Returns `true` if the last attempt that counts ended without a result: its lease lapsed, because its
    /// process died or could not reach the database. For a claimed job this is the attempt before the claim.
    ///
    /// ```
    /// # fn example(job: &alkstore::Job) {
    /// if job.has_lapsed() {
    ///     println!("job {} may have been done in part", job.id);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn has_lapsed(&self) -> bool {
        match (self.state, self.last_error.as_deref()) {
            (JobState::Dead, error) => error == Some(MAX_ATTEMPTS_EXCEEDED),
            (_, Some(error)) => error.starts_with(LAPSED_AFTER),
            (state, None) => self.attempts > i64::from(state == JobState::Processing),
        }
    }

    /// Decodes the payload.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(job: alkstore::Job) -> alkstore::Result<()> {
    /// let numbers: Vec<u8> = job.payload_as()?;
    /// # Ok(()) }
    /// ```
    pub fn payload_as<T: DeserializeOwned>(&self) -> Result<T> {
        payload::decode(&self.payload)
    }

    /// Returns the number of bytes that the job counts in a page: those of its payload and last error.
    ///
    /// ```
    /// assert_eq!(alkstore::Job::new(1, "mail", b"true".to_vec()).page_bytes(), 4);
    /// ```
    #[must_use]
    pub fn page_bytes(&self) -> usize {
        self.payload.len() + self.last_error.as_ref().map_or(0, String::len)
    }
}

/// Counts of a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Swept {
    /// Number of expired live jobs that were moved to dead storage.
    pub expired: u64,
    /// Number of dead jobs that were deleted after their retention.
    pub purged: u64,
}

impl Swept {
    /// Creates the counts of a sweep, for engines.
    ///
    /// ```
    /// let swept = alkstore::Swept::new(2, 1);
    /// assert_eq!((swept.expired, swept.purged), (2, 1));
    /// ```
    #[must_use]
    pub fn new(expired: u64, purged: u64) -> Self {
        Self { expired, purged }
    }
}

/// Result of one step of a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SweepStep {
    /// Counts of this step.
    pub swept: Swept,
    /// `true` if there may be more to sweep.
    pub more: bool,
}

/// Operations on jobs.
#[facade]
pub trait Queues: Backend {
    /// Inserts jobs and returns their ids, ascending. Wakes their queues.
    fn insert_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[NewJob<'_>],
    ) -> impl Future<Output = Result<Results<i64>>> + Send;

    /// Inserts jobs whose keys are free, and returns the job of each key. Wakes the queues.
    ///
    /// A key is free without a live job that has it, and if its time after the last job's end is over
    /// ([`UniqueJob::unique_for_s`]). Expired jobs are not live. For a key that is taken, the job's
    /// [`OnConflict`](crate::OnConflict) decides. A replaced job has no attempts and no error. Of the
    /// runs that wait for the end of a job, the last one replaces the others.
    ///
    /// An open transaction that has inserted the same key is waited for.
    fn insert_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[UniqueJob<'_>],
    ) -> impl Future<Output = Result<Results<Enqueued>>> + Send;

    /// Claims jobs and returns them for each request, in claim order: priority from high to low,
    /// then `run_at`, then id. Expired jobs are never handed out.
    ///
    /// For each request the engine first ends up to [`MAX_LAPSED_PER_CLAIM`] lapsed claims of the
    /// queue, most overdue first. A job past its expiry ([`EXPIRED`]) or without attempts left
    /// ([`MAX_ATTEMPTS_EXCEEDED`]) moves to dead storage, the others are pending again.
    ///
    /// It also moves expired jobs to dead storage, most overdue first: up to
    /// [`MAX_EXPIRED_PER_CLAIM`] if the request got fewer jobs than it asked for; otherwise all,
    /// provided there are at most [`MAX_EXPIRED_PER_FULL_CLAIM`].
    fn claim_jobs(
        &self,
        requests: &[ClaimRequest<'_>],
    ) -> impl Future<Output = Result<Vec<Vec<Job>>>> + Send;

    /// Ends claims and returns for each whether it took effect. It does not if the job is not
    /// processing, is held by another claim, or the claim has lapsed; then nothing changes. A job
    /// that is ready again wakes its queue.
    fn complete_claims(
        &self,
        scope: Scope<'_, Self::Conn>,
        ends: &[Completion<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Sets the deadlines of claims to now plus `extend` seconds. Returns `false` for each claim for
    /// which [`Queues::complete_claims`] does.
    fn extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Returns the time until the next pending job of a queue is ready or its next claim lapses: zero
    /// if there is a job to claim, `None` without any live job.
    fn next_ready(&self, queue: &str) -> impl Future<Output = Result<Option<Duration>>> + Send;

    /// Deletes a live job, claimed or not. Returns `false` if there is none.
    fn cancel_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Deletes a live job as [`Queues::cancel_job`] does, in a scope. The default fails.
    fn cancel_job_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, id);
        let lack = "the engine lacks `Queues::cancel_job_in`";
        async move { Err(Error::database("cancelling a job failed", lack)) }
    }

    /// Returns the id of the live job that has a unique key. The default fails.
    fn find_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = (scope, queue, key);
        let lack = "the engine lacks `Queues::find_unique`";
        async move { Err(Error::database("reading a unique key failed", lack)) }
    }

    /// Returns the job, live or dead.
    fn find_job(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<Option<Job>>> + Send;

    /// Returns up to `limit` live jobs of the queue with ids greater than `after`, ascending. It may
    /// read the jobs of other queues to find them.
    fn read_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Does one step of a sweep in a commit of its own: moves expired live jobs of the queue to
    /// dead storage ([`EXPIRED`]), most overdue first, and deletes dead jobs after their retention.
    /// A step covers at most [`MAX_PER_STEP`](crate::engine::MAX_PER_STEP) jobs, and at least one if
    /// there is any.
    fn sweep_jobs(&self, queue: &str) -> impl Future<Output = Result<SweepStep>> + Send;
}
