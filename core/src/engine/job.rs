//! A stored job.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::queue::{LAPSED_AFTER, MAX_ATTEMPTS_EXCEEDED};
use super::workflow::JobError;
use crate::engine::Stamp;
use crate::error::Result;
use crate::headers::Headers;
use crate::options::JobSettings;
use crate::payload;

/// The state of a job. Acked and cancelled jobs are normally deleted, and then have no state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// Not claimed: ready, or waiting for its `run_at`.
    Pending,
    /// Claimed by a worker. The lease may have expired.
    Processing,
    /// A dead letter: the job failed permanently, ran out of attempts, or expired.
    Dead,
    /// Not yet admitted by its [group](crate::JobBuilder::group), or a
    /// [follow-up](crate::JobBuilder::then) whose members haven't all finished. The job is live.
    Waiting,
    /// Acked, and kept by [`Policy::keep_done`](crate::Policy::keep_done).
    Done,
    /// Ended by [`Workflow::request_cancel`](crate::Workflow::request_cancel), and kept by
    /// [`Policy::keep_done`](crate::Policy::keep_done).
    Cancelled,
}

impl JobState {
    /// Returns `true` for the final states that only `keep_done` retains.
    pub(crate) fn is_kept(self) -> bool {
        matches!(self, Self::Done | Self::Cancelled)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "pending",
            Self::Processing => "processing",
            Self::Dead => "dead",
            Self::Waiting => "waiting",
            Self::Done => "done",
            Self::Cancelled => "cancelled",
        })
    }
}

/// A snapshot of a stored job. Times are unix seconds.
///
/// To act on a claimed job, use its [`JobHandle`](crate::JobHandle). The payload is serialized as a
/// string, or as an array of bytes if it isn't valid UTF-8.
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
    /// The worker that holds the job. For a dead or done job, the last worker that held it.
    pub worker_id: Option<String>,
    /// Time of the last claim.
    pub claimed_at: Option<i64>,
    /// The last second in which the lease is valid. `None` if the job isn't claimed.
    pub claim_expires_at: Option<i64>,
    /// When the job was enqueued.
    pub created_at: i64,
    /// Time at which the job expires; `None` is never.
    pub expires_at: Option<i64>,
    /// The lease duration in seconds.
    pub visibility_timeout_s: i64,
    /// Base of the retry delay in seconds.
    pub backoff_base_s: i64,
    /// Maximum of the retry delay in seconds; `None` is an hour.
    pub backoff_max_s: Option<i64>,
    /// Seconds for which the dead job is kept; `None` is for ever.
    pub dead_letter_retention_s: Option<i64>,
    /// Headers that the job was enqueued with.
    pub headers: Headers,
    /// The job's unique key, if any.
    pub unique_key: Option<String>,
    /// Error of the last failed attempt.
    pub last_error: Option<String>,
    /// The job's first error and its last four, oldest first. Empty on jobs returned by a claim, so
    /// a handler that needs the history must look its job up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<JobError>,
    /// Time at which the job died.
    pub died_at: Option<i64>,
    /// The job's group, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The job's sort key within its group, overriding the usual order by id. Set if the job was
    /// requeued or replaced, or is a unique job's rerun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<i64>,
    /// When a live job with a [`place`](Self::place) joined its group, which orders it relative to
    /// delayed jobs. `None` for a requeued job, which goes ahead of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined_at: Option<i64>,
    /// Latest encoded progress of a live or dead job, from this attempt or an earlier one.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub progress: Option<Vec<u8>>,
    /// Encoded result of a done job.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub output: Option<Vec<u8>>,
    /// When a done or cancelled job finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done_at: Option<i64>,
    /// When a done or cancelled job's retention ends. Reads no longer return the job after that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_until: Option<i64>,
    /// The [fan-in](crate::FanIn::id) of which a live job is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<i64>,
    /// The [fan-in](crate::FanIn::id) of which a live or dead job is the follow-up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fan_in: Option<i64>,
    /// The workflow id, if the job has steps or signals or was requeued. It equals the job's
    /// original id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_id: Option<i64>,

    // The remaining fields are for engines, and `docs/writing-an-engine.md` lists them.
    /// Whether a live or dead job was requeued but has never begun a workflow. A signal or
    /// cancellation request counts like a requeue. Only set in exports and by
    /// [`Operate::take_dead`](super::Operate::take_dead).
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_plain_requeue: bool,
    /// Whether the queue has a policy. Only set on jobs returned by a claim.
    #[doc(hidden)]
    #[serde(skip)]
    pub has_policy: bool,
    /// Whether the policy has a concurrency or rate limit. Only set on jobs returned by a claim.
    #[doc(hidden)]
    #[serde(skip)]
    pub is_limited: bool,
    /// Whether the job has a [`run_id`](Self::run_id), but has never begun a workflow. Only set on jobs
    /// returned by a claim.
    #[doc(hidden)]
    #[serde(skip)]
    pub is_unstarted: bool,
    /// The claim's stamp. Only set on jobs returned by a claim.
    #[doc(hidden)]
    #[serde(skip)]
    pub stamp: Stamp,
}

/// # Payload, output and state
impl Job {
    /// Writes `Debug` output that identifies the job, and has none of its data.
    pub(crate) fn fmt_ids(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(name)
            .field("queue", &self.queue)
            .field("id", &self.id)
            .field("attempts", &self.attempts)
            .field("max_attempts", &self.max_attempts)
            .finish_non_exhaustive()
    }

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
            stamp: Stamp::default(),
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
            errors: Vec::new(),
            died_at: None,
            group: None,
            place: None,
            joined_at: None,
            progress: None,
            output: None,
            done_at: None,
            kept_until: None,
            member_of: None,
            fan_in: None,
            run_id: None,
            is_plain_requeue: false,
            has_policy: false,
            is_limited: false,
            is_unstarted: false,
        }
    }

    /// Returns `true` if the last attempt's lease expired before it recorded a result, because the
    /// process crashed or couldn't reach the database.
    ///
    /// Refunded attempts don't count. For a claimed job, this describes the previous attempt.
    ///
    /// ```
    /// # fn example(job: &alkstore::Job) {
    /// if job.has_lapsed() {
    ///     println!("job {} may have been done in part", job.id);
    /// }
    /// # }
    /// ```
    #[must_use]
    #[doc(alias = "lease_expired")]
    pub fn has_lapsed(&self) -> bool {
        match (self.state, self.last_error.as_deref()) {
            (JobState::Dead, error) => error == Some(MAX_ATTEMPTS_EXCEEDED),
            (JobState::Done | JobState::Cancelled, _) => false,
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

    /// Decodes the result of a done job, if its handler has set one.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) if the bytes are not a `T`.
    pub fn output_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.output.as_deref().map(payload::decode).transpose()
    }

    /// Decodes the progress of a live or dead job, if its handler has reported any.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) if the bytes are not a `T`.
    pub fn progress_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.progress.as_deref().map(payload::decode).transpose()
    }

    /// Returns the job's workflow id, or the id that it would get on saving its first step.
    pub(crate) fn run_or_own_id(&self) -> i64 {
        self.run_id.unwrap_or(self.id)
    }

    /// Returns `true` for a member or a follow-up.
    pub(crate) fn has_fan_in(&self) -> bool {
        self.member_of.or(self.fan_in).is_some()
    }

    /// Returns the settings that the job was enqueued with.
    pub(crate) fn settings(&self) -> JobSettings {
        JobSettings {
            visibility_timeout_s: self.visibility_timeout_s,
            max_attempts: self.max_attempts,
            backoff_base_s: self.backoff_base_s,
            backoff_max_s: self.backoff_max_s,
            dead_letter_retention_s: self.dead_letter_retention_s,
        }
    }

    /// Returns the job's size for page limits: the bytes in its payload, output and last error.
    ///
    /// ```
    /// assert_eq!(alkstore::Job::new(1, "mail", b"true".to_vec()).page_bytes(), 4);
    /// ```
    #[must_use]
    pub fn page_bytes(&self) -> usize {
        self.payload.len()
            + self.output.as_ref().map_or(0, Vec::len)
            + self.last_error.as_ref().map_or(0, String::len)
    }
}
