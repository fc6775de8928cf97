//! The engine trait for administration: listings, statistics, dead jobs and pausing queues.

pub(crate) mod repair;

use std::collections::BTreeMap;
use std::future::Future;

use alkstore_macros::facade;
use serde::{Deserialize, Serialize};

use crate::engine::Stamp;
use crate::engine::activity::{ActivityRow, AttemptCounts};
use crate::engine::backend::{Backend, Scope};
use crate::engine::deaths::{DeathNotices, lacks_death_notices};
use crate::engine::job::Job;
use crate::engine::policy::{HeldGroup, PolicyCounts, PolicyList};
use crate::engine::scheduler::CatchUp;
use crate::engine::workflow::Step;
use crate::error::{Error, Result};
use crate::options::JobSettings;
use crate::payload;
use repair::{ForgetSteps, RunNowOutcome, SuspendedPage, UnexpectedSignal, lacks_repairs};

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
    /// [`Schedules::read_schedules`](super::Schedules::read_schedules).
    #[must_use]
    pub fn is_extended(&self) -> bool {
        self.zone.is_some() || self.is_paused
    }

    /// Returns `true` for an interval schedule with a [`CatchUp`], and for a schedule that skips
    /// while its job is live. These need
    /// [`Schedules::schedules_keep_rules`](super::Schedules::schedules_keep_rules).
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.skips_while_live || self.zone.is_none() && self.catch_up.is_some()
    }
}

/// Administration and monitoring.
///
/// Listings by name are paginated. They return up to `limit` entries whose names are greater than
/// `after`, in ascending byte order.
#[facade]
pub trait Operate: Backend {
    /// Makes one round trip to the database.
    ///
    /// **Required.**
    fn ping(&self) -> impl Future<Output = Result<()>> + Send;

    /// Returns named health metrics for the database and the engine. Return at least one, such as `schema_version`.
    ///
    /// **Required.**
    fn facts(&self) -> impl Future<Output = Result<BTreeMap<&'static str, i64>>> + Send;

    /// Returns the names of up to `limit` queues that have jobs or a policy, or are paused, in any
    /// order.
    ///
    /// **Required.**
    fn list_queues(&self, limit: i64) -> impl Future<Output = Result<Vec<String>>> + Send;

    /// Counts each queue's jobs, capping every count at `limit`.
    ///
    /// **Required.**
    fn count_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<JobCounts>>> + Send;

    /// Returns up to `limit` jobs of a list after a position.
    ///
    /// **Required.**
    fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Like [`Operate::list_jobs`], but stops after the job that brings the total
    /// [`Job::page_bytes`] to `bytes` or more. `bytes` is at least 1.
    ///
    /// **Optional** (limits memory use). The default ignores `bytes`.
    fn list_jobs_within(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send {
        let _ = bytes;
        self.list_jobs(queue, list, after, limit)
    }

    /// Deletes and returns the dead jobs among `ids`.
    ///
    /// **Required.**
    ///
    /// Free any unique keys that these jobs still reserve, and wake the queue if any of them had a
    /// group. In a transaction, keep their fan-ins and workflows, because the store is about to
    /// requeue the jobs.
    fn take_dead(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Pauses or resumes a queue. Returns `false` if it was already in that state.
    ///
    /// **Required.**
    ///
    /// Claims on a paused queue must return no jobs. Resuming wakes the queue.
    fn pause_queue(&self, queue: &str, paused: bool) -> impl Future<Output = Result<bool>> + Send;

    /// Returns `true` if the engine can enqueue a [notice](super::notices_queue) when a job dies.
    ///
    /// **Optional** (death notices). The default returns `false`.
    fn has_death_notices(&self) -> bool {
        false
    }

    /// Returns the stamp that a claim would get now. When it changes, workers check that their
    /// death notices are still enabled.
    ///
    /// **Optional** (lost commits). The default returns no stamp.
    fn server_stamp(&self) -> impl Future<Output = Result<Stamp>> + Send {
        async { Ok(Stamp::default()) }
    }

    /// Enables death notices for a queue, or changes the settings for future notices.
    ///
    /// **Optional** (death notices). The default returns an error.
    ///
    /// Once this commits, any process that moves one of the queue's jobs to dead storage must
    /// enqueue a notice in the same commit and wake the notice queue. Imports don't create notices.
    ///
    /// A notice is a job that is ready immediately. It has the dead job's headers and the payload
    /// `{"id":7,"attempts":3,"error":"…","payload":…}`.
    fn put_death_notices(&self, notices: &DeathNotices) -> impl Future<Output = Result<()>> + Send {
        let _ = notices;
        async { Err(lacks_death_notices()) }
    }

    /// Disables death notices for a queue. Returns `false` if they weren't enabled.
    ///
    /// **Optional** (death notices). The default returns `false`.
    fn delete_death_notices(&self, queue: &str) -> impl Future<Output = Result<bool>> + Send {
        let _ = queue;
        async { Ok(false) }
    }

    /// Returns all queues with death notices enabled, in ascending byte order of their names.
    ///
    /// **Optional** (death notices). The default returns an empty list.
    fn list_death_notices(&self) -> impl Future<Output = Result<Vec<DeathNotices>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Checks whether a handler that had to wait for its transaction may still start.
    ///
    /// **Optional** (applies new pauses and limits to waiting handlers). The default returns
    /// `true`.
    ///
    /// Return `false` if the queue is paused, or if it has a concurrency or rate limit that the
    /// claim wasn't subject to (`has_passed_limit` is `false`). Leave the transaction as if it had
    /// just begun, so that the handler's first statement can still set the isolation level.
    fn may_start_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        has_passed_limit: bool,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, has_passed_limit);
        async { Ok(true) }
    }

    /// Shortens leases that were granted before the clock was set back. Sweeps call this.
    ///
    /// **Optional** (lease correction after clock changes). The default does nothing.
    ///
    /// If a job's `claimed_at` is in the future and its deadline is still one lease duration after
    /// that, move the deadline to one lease duration from now. Wake the queue if any lease changed.
    fn shorten_claims(&self, queue: &str) -> impl Future<Output = Result<()>> + Send {
        let _ = queue;
        async { Ok(()) }
    }

    /// Returns a page of streams.
    ///
    /// **Required.**
    fn list_streams(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<StreamInfo>>> + Send;

    /// Returns up to `limit` consumers after the cursor `(stream, consumer)`, ordered by stream and
    /// then consumer.
    ///
    /// **Required.**
    fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ConsumerInfo>>> + Send;

    /// Deletes the saved offset of a consumer. Returns `false` if there is none.
    ///
    /// **Required.**
    fn delete_consumer(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Returns a page of locks that haven't been released, including expired ones.
    ///
    /// **Required.**
    fn list_locks(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<LockInfo>>> + Send;

    /// Returns a page of schedules.
    ///
    /// **Required.**
    fn list_schedules(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ScheduleInfo>>> + Send;

    /// Returns each queue's policy and related job counts, capping every count at `limit`.
    ///
    /// **Optional** (policies). The default returns empty policies and zero counts.
    fn count_policy_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<PolicyCounts>>> + Send {
        let _ = limit;
        std::future::ready(Ok(vec![PolicyCounts::default(); queues.len()]))
    }

    /// Like [`Operate::list_jobs_within`], for a [`PolicyList`].
    ///
    /// **Optional** (policies). The default returns an empty list.
    fn list_policy_jobs(
        &self,
        queue: &str,
        list: PolicyList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send {
        let _ = (queue, list, after, limit, bytes);
        async { Ok(Vec::new()) }
    }

    /// Returns up to `limit` groups that are blocked by a dead job, ordered by name.
    ///
    /// **Optional** (policies). The default returns an empty list.
    fn held_groups(
        &self,
        queue: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<HeldGroup>>> + Send {
        let _ = (queue, limit);
        async { Ok(Vec::new()) }
    }

    /// Adds attempt counts to two rows per queue: the current minute's and this worker's. No queue
    /// appears twice in `queues`.
    ///
    /// **Optional** (activity statistics). The default does nothing.
    ///
    /// Afterwards, possibly in a separate commit, delete rows that exceed the limits on
    /// [`ActivityRow`]. If a queue has too many workers, keep this one and the most recent others.
    fn record_activity(
        &self,
        worker: &str,
        queues: &[(&str, AttemptCounts)],
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (worker, queues);
        async { Ok(()) }
    }

    /// Returns the latest `limit` per-minute rows and the latest `limit` per-worker rows, in any
    /// order and regardless of age.
    ///
    /// **Optional** (activity statistics). The default returns an empty list.
    fn list_activity(&self, limit: i64) -> impl Future<Output = Result<Vec<ActivityRow>>> + Send {
        let _ = limit;
        async { Ok(Vec::new()) }
    }

    /// Returns the workers that have [recorded activity](Operate::record_activity) in this queue
    /// within the last `max_age_s` seconds, in any order.
    ///
    /// **Optional**, and tested with the `LongRetries` extension, which is from the same release.
    /// The default returns an empty list.
    ///
    /// Idle workers use this to decide whether to back off. Without it, every enqueue makes each of
    /// them attempt a claim.
    fn active_workers(
        &self,
        queue: &str,
        max_age_s: i64,
    ) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = (queue, max_age_s);
        async { Ok(Vec::new()) }
    }

    /// Returns `true` if the engine implements the methods below, keeps [`Job::errors`], and sets
    /// [`Step::suspended_at`] and [`PolicyCounts::suspended`]. This requires
    /// [workflow control](super::Queues::has_run_control).
    ///
    /// **Optional** (repairs). The default returns `false`.
    ///
    /// Append a [`JobError`](crate::JobError) to the history in the commit that records a failure,
    /// dropping the second entry if the history is full. The failures are:
    ///
    /// - A claim that is settled as `Retry` or `Dead`.
    /// - An expired lease that a claim recovers, even if it was the job's last attempt. The message
    ///   is [`LEASE_EXPIRED`](crate::JobError::LEASE_EXPIRED).
    /// - A step with [`NewStep::error`](super::NewStep::error).
    ///
    /// A job's own expiry adds no entry, even if its lease has expired too. The history stays with
    /// a dead, done, cancelled or requeued job. Only replacing the job or continuing its workflow
    /// clears it.
    fn has_repairs(&self) -> bool {
        false
    }

    /// Makes an unclaimed job due now, as if its delay had just ended, and wakes the queue. `id` is
    /// the job's id or its workflow's.
    ///
    /// **Optional** (repairs). The default returns an error.
    ///
    /// If the job is suspended at a sleep or a [retry](super::StepKind::Retry), move that step's
    /// deadline to now in the same commit. For the cases that change nothing, see
    /// [`RunNowOutcome`]. Don't wait for a claimed job's lock.
    ///
    /// A job that joins its group now must still count as delayed in an export. If its `created_at`
    /// isn't before the new `run_at`, set it to one second before.
    fn run_job_now(
        &self,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<RunNowOutcome>> + Send {
        let _ = (queue, id);
        async { Err(lacks_repairs()) }
    }

    /// Does [`Operate::run_job_now`] for these jobs in one commit, and returns the ids of those whose
    /// delay was ended.
    ///
    /// **Optional** (outages). The default returns an error.
    ///
    /// The caller chose the jobs from a listing. Skip a job that is locked, or whose claim count has
    /// changed since: it may now be at a sleep that nobody meant to end.
    fn run_unchanged_now(
        &self,
        queue: &str,
        jobs: &[Job],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, jobs);
        let lack = "the engine lacks `Operate::run_unchanged_now`";
        async move { Err(Error::unsupported("running jobs now failed", lack)) }
    }

    /// Cancels jobs in one commit, as [`Queues::cancel_job`](super::Queues::cancel_job) does, and
    /// returns the ids that were deleted.
    ///
    /// **Optional** (repairs). The default returns an error.
    ///
    /// The caller chose the jobs from a listing. Skip a job if its claim count has changed since, if
    /// it has a unique key and its payload or group has changed, or if cancelling it would wait for
    /// another transaction's row lock.
    fn cancel_unchanged(
        &self,
        queue: &str,
        jobs: &[Job],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, jobs);
        async { Err(lacks_repairs()) }
    }

    /// Deletes a workflow's last steps, and gives up their fan-ins. The store calls this after
    /// [`Queues::requeue_run`](super::Queues::requeue_run), in the same transaction.
    ///
    /// **Optional** (repairs). The default returns an error.
    ///
    /// Returned signals keep the order of their waits, and go ahead of all unconsumed signals. Their
    /// `sent_at` is the time at which they were consumed.
    fn forget_steps(
        &self,
        scope: Scope<'_, Self::Conn>,
        steps: ForgetSteps<'_>,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, steps);
        async { Err(lacks_repairs()) }
    }

    /// Returns a page of [suspended](Step::suspends) jobs, each with its [`Step::suspended_at`].
    /// The cost must depend only on the page's size, whatever the filter.
    ///
    /// **Optional** (repairs). The default returns an error.
    fn list_suspended(
        &self,
        page: SuspendedPage<'_>,
    ) -> impl Future<Output = Result<Vec<(Job, i64)>>> + Send {
        let _ = page;
        async { Err(lacks_repairs()) }
    }

    /// Returns the steps that these workflows are suspended at, in any order. Only return the values of
    /// [retries](super::StepKind::Retry).
    ///
    /// **Optional** (repairs). The default returns an empty list.
    fn find_waits(&self, run_ids: &[i64]) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = run_ids;
        async { Ok(Vec::new()) }
    }

    /// Finds up to `limit` workflows, in order of workflow id, that are suspended at a signal wait,
    /// have no signal with that name, and have another that is at least `min_age_s` seconds old.
    /// Returns each one's first such signal. Cancellation requests don't count.
    ///
    /// **Optional** (repairs). The default returns an empty list.
    fn list_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<UnexpectedSignal>>> + Send {
        let _ = (min_age_s, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns the lowest `limit` ids among a fan-in's live members, ascending.
    ///
    /// **Optional** (repairs). The default returns an empty list.
    fn list_live_members(
        &self,
        fan_in: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (fan_in, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns the queue in which [`Queues::locate_run`](super::Queues::locate_run) would find `id`.
    ///
    /// **Optional** (repairs). The default returns an error.
    fn find_queue_of(&self, id: i64) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = id;
        async { Err(lacks_repairs()) }
    }

    /// Returns `true` if the engine implements the next three methods, and
    /// [`Queues::sweep_jobs`](super::Queues::sweep_jobs) deletes whatever a deleted job has left
    /// behind, even if its queue is never claimed from again.
    ///
    /// **Optional** (erasure). The default returns `false`.
    fn has_erasure(&self) -> bool {
        false
    }

    /// Deletes the done and cancelled jobs among `ids`, with their steps and signals, and returns
    /// their ids. Their unique keys stay reserved.
    ///
    /// **Optional** (erasure). The default returns an error.
    fn delete_history(
        &self,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, ids);
        async { Err(lacks_erasure()) }
    }

    /// Deletes a unique key whose job has finished. Returns `false` if there is none, or if a live job has the key.
    ///
    /// **Optional** (erasure). The default returns an error.
    fn delete_reserved_key(
        &self,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (queue, key);
        async { Err(lacks_erasure()) }
    }

    /// Returns the queues with a done job, a cancelled job or a reserved key that a sweep could have
    /// deleted `min_age_s` seconds ago, in any order. The cost must not depend on the number of jobs.
    ///
    /// **Optional** (erasure). The default returns an empty list.
    fn list_unswept_queues(
        &self,
        min_age_s: i64,
    ) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = min_age_s;
        async { Ok(Vec::new()) }
    }

    /// Returns the large indexes that a rebuild would shrink to a small fraction of their size,
    /// largest first. This may be an estimate, and must be cheap even on large tables.
    ///
    /// **Optional** (index bloat). The default returns an empty list.
    fn list_bloated_indexes(&self) -> impl Future<Output = Result<Vec<BloatedIndex>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns the tables that the database doesn't vacuum often or fast enough, those with the most
    /// dead rows first. A table that is merely busy must not be listed.
    ///
    /// **Optional** (lagging vacuums). The default returns an empty list.
    fn list_lagging_vacuums(&self) -> impl Future<Output = Result<Vec<LaggingVacuum>>> + Send {
        async { Ok(Vec::new()) }
    }
}

pub(crate) fn lacks_erasure() -> Error {
    Error::unsupported(
        "deleting history failed",
        "the engine lacks erasure, see `Operate::has_erasure`",
    )
}
