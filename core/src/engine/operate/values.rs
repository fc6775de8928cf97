//! What the listings and statistics of [`Operate`](super::Operate) return.

use serde::{Deserialize, Serialize};

use crate::engine::job::Job;
use crate::engine::scheduler::CatchUp;
use crate::options::JobSettings;
use crate::payload;

/// Which of a queue's jobs to list, and in what order. An engine needs an index for each order, so
/// that a page reads only the jobs it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JobList {
    /// Pending jobs that were ready at their enqueue and do not expire: by priority from high to
    /// low, `run_at`, and id.
    Ready,
    /// Pending jobs that were delayed and do not expire: by `run_at`, priority, and id.
    Delayed,
    /// Pending jobs that expire: by expiry and id.
    Expiring,
    /// Claimed jobs: by lease deadline and id.
    Processing,
    /// Dead jobs: by id.
    Dead,
}

/// A pagination cursor for a [`JobList`]. Positions increase in list order.
pub type JobPosition = [i64; 3];

impl JobList {
    /// The position before all jobs.
    pub const START: JobPosition = [i64::MIN; 3];

    /// Returns the position of a job.
    ///
    /// ```
    /// use alkstore::Job;
    /// use alkstore::engine::JobList;
    ///
    /// let mut job = Job::new(7, "mail", Vec::new());
    /// job.run_at = 50;
    /// // Priorities descend, so the position has the complement.
    /// assert_eq!(JobList::Ready.position(&job), [!0, 50, 7]);
    /// assert_eq!(JobList::Dead.position(&job), [0, 0, 7]);
    /// ```
    #[must_use]
    pub fn position(self, job: &Job) -> JobPosition {
        match self {
            Self::Ready => [!job.priority, job.run_at, job.id],
            Self::Delayed => [job.run_at, job.priority, job.id],
            Self::Expiring => [0, job.expires_at.unwrap_or(i64::MAX), job.id],
            Self::Processing => [0, job.claim_expires_at.unwrap_or(i64::MAX), job.id],
            Self::Dead => [0, 0, job.id],
        }
    }
}

/// A queue's job counts, each capped at the requested limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JobCounts {
    /// Pending jobs that can be claimed.
    pub ready: i64,
    /// Pending jobs that are not ready yet.
    pub delayed: i64,
    /// Claimed jobs with a valid lease.
    pub processing: i64,
    /// Claimed jobs whose lease has expired.
    pub lapsed: i64,
    /// Dead jobs.
    pub dead: i64,
    /// How many seconds the oldest ready job has been ready. This is approximate if jobs have an
    /// expiry or use over a hundred priorities, because only some of those jobs are examined.
    pub oldest_ready_s: Option<i64>,
    /// The queue is paused.
    pub is_paused: bool,
}

/// A stream.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamInfo {
    /// Name of the stream.
    pub name: String,
    /// Offset of the last event that was published.
    pub head: i64,
    /// Offset of the first event that was not trimmed; `None` without events.
    pub first: Option<i64>,
}

/// The saved offset of a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Name of the stream.
    pub stream: String,
    /// Name of the consumer.
    pub consumer: String,
    /// The last saved offset, or 0 before the consumer's first event.
    pub offset: i64,
    /// The stored number of attempts at the next event. See
    /// [`Consumer::stop_after`](crate::worker::Consumer::stop_after).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attempts: i64,
    /// Whether this is a [by-key](crate::TypedStream::by_key) consumer, which enforces ordering on
    /// the queue named after it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_key: bool,
    /// Set while the consumer is failing on its next event. Exports omit it, and imports ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<ConsumerFailure>,
}

/// The failed attempts at the event that blocks a consumer.
///
/// Workers store this on a best-effort basis, and it has no effect on when an event is skipped.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerFailure {
    /// Offset of the event.
    pub event: i64,
    /// Number of failed attempts, across all instances and restarts.
    pub attempts: i64,
    /// When the first attempt failed, in unix seconds by the store's clock.
    pub since: i64,
    /// The last error's first [`JobError::MAX_CHARS`](crate::engine::JobError::MAX_CHARS) characters.
    pub error: String,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// A lock that is held, or that expired without being released. Times are unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockInfo {
    /// Name of the lock.
    pub name: String,
    /// Owner of the last acquisition.
    pub owner: String,
    /// Fencing token of that acquisition.
    pub token: i64,
    /// The last second in which the lock is held.
    pub expires_at: i64,
}

/// An index that is much larger than its live entries need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct BloatedIndex {
    /// The index's name, as it is written in SQL.
    pub name: String,
    /// The index's size on disk.
    pub bytes: i64,
    /// A statement that an operator can run to rebuild the index.
    pub rebuild_sql: String,
}

/// A table whose dead rows pile up faster than the database removes them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct LaggingVacuum {
    /// The table's name, as it is written in SQL.
    pub table: String,
    /// An estimate of the table's obsolete row versions.
    pub dead_rows: i64,
    /// The cause, and what an operator should do about it.
    pub advice: &'static str,
    /// A statement that an operator can run to follow the advice.
    pub fix_sql: String,
}

/// A schedule. Times are unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// Name of the schedule.
    pub name: String,
    /// Spec, such as `@every 5m` or `30 8 * * mon-fri`.
    pub spec: String,
    /// Interval in seconds; 0 for a cron schedule.
    pub interval_s: i64,
    /// The next scheduled time.
    pub next_at: i64,
    /// The last scheduled time that fired.
    pub fired_at: Option<i64>,
    /// Queue of the fired jobs.
    pub queue: String,
    /// Encoded payload of the fired jobs.
    #[serde(with = "payload::text")]
    pub payload: Vec<u8>,
    /// Priority of the fired jobs.
    pub priority: i64,
    /// Seconds after firing at which the job expires, or `None` for no expiry.
    pub expires: Option<i64>,
    /// Settings of the fired jobs.
    #[serde(flatten)]
    pub settings: JobSettings,
    /// IANA time zone of a cron schedule; `None` for an interval schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// What to do about missed ticks. `None` if the schedule was created with
    /// [`Store::schedule`](crate::Store::schedule).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catch_up: Option<CatchUp>,
    /// When a cron schedule's `next_at` was computed. Used to detect that the clock was set back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_at: Option<i64>,
    /// Whether the schedule is paused. If so, `next_at` doesn't advance and may be in the past.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// Whether ticks are skipped while the previous job is still live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_while_live: bool,
}

impl ScheduleInfo {
    /// Creates a schedule with empty fields, for engines to fill in.
    ///
    /// ```
    /// # fn example(settings: alkstore::engine::JobSettings) {
    /// let mut info = alkstore::ScheduleInfo::new("sweep", settings);
    /// info.spec = "@every 5m".to_owned();
    /// # }
    /// ```
    #[must_use]
    pub fn new(name: impl Into<String>, settings: JobSettings) -> Self {
        Self {
            name: name.into(),
            spec: String::new(),
            interval_s: 0,
            next_at: 0,
            fired_at: None,
            queue: String::new(),
            payload: Vec::new(),
            priority: 0,
            expires: None,
            settings,
            zone: None,
            catch_up: None,
            planned_at: None,
            skips_while_live: false,
            is_paused: false,
        }
    }

    /// Returns `true` for cron schedules and paused schedules, which engines must exclude from
    /// [`Schedules::read_schedules`](crate::engine::Schedules::read_schedules).
    #[must_use]
    pub fn is_extended(&self) -> bool {
        self.zone.is_some() || self.is_paused
    }

    /// Returns `true` for an interval schedule with a [`CatchUp`], and for a schedule that skips
    /// while its job is live. These need
    /// [`Schedules::schedules_keep_rules`](crate::engine::Schedules::schedules_keep_rules).
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.skips_while_live || self.zone.is_none() && self.catch_up.is_some()
    }
}
