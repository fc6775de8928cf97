//! Operating a database: lists of all that is stored, dead jobs, and paused queues.

use std::collections::BTreeMap;
use std::future::Future;

use alkstore_macros::facade;
use serde::{Deserialize, Serialize};

use crate::engine::activity::{ActivityRow, AttemptCounts};
use crate::engine::backend::{Backend, Scope};
use crate::engine::deaths::{DeathNotices, lacks_death_notices};
use crate::engine::job::Job;
use crate::engine::policy::{HeldGroup, PolicyCounts, PolicyList};
use crate::engine::scheduler::CatchUp;
use crate::error::Result;
use crate::options::JobSettings;
use crate::payload;

/// A list of some of a queue's jobs. An engine has an index for the order of each, so that a page reads
/// only the jobs that it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JobList {
    /// Pending jobs that were ready at their enqueue and do not expire: by priority from high to low,
    /// `run_at`, and id.
    Ready,
    /// Pending jobs that were delayed and do not expire: by `run_at`, priority, and id.
    Delayed,
    /// Pending jobs that expire: by expiry and id.
    Expiring,
    /// Claimed jobs: by the deadline of the claim and id.
    Processing,
    /// Dead jobs: by id.
    Dead,
}

/// Position of a job in a [`JobList`]. Positions ascend in the order of the list.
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

/// Numbers of a queue's jobs. Each is counted up to the limit of the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JobCounts {
    /// Pending jobs that can be claimed.
    pub ready: i64,
    /// Pending jobs that are not ready yet.
    pub delayed: i64,
    /// Jobs whose claim holds.
    pub processing: i64,
    /// Jobs whose claim has lapsed.
    pub lapsed: i64,
    /// Dead jobs.
    pub dead: i64,
    /// Seconds since the first ready job became ready. Of the jobs that expire, and of more than a
    /// hundred priorities, only some are considered.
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
    /// Last offset that it has saved; 0 before its first event.
    pub offset: i64,
    /// Attempts at its next event that a worker has stored, see
    /// [`Consumer::stop_after`](crate::worker::Consumer::stop_after).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attempts: i64,
    /// The consumer is one [by key](crate::TypedStream::by_key), and keeps the queue of its name in order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_key: bool,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// A lock that is held, or has lapsed without a release. Times are unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockInfo {
    /// Name of the lock.
    pub name: String,
    /// Owner of the last acquisition.
    pub owner: String,
    /// Fencing token of that acquisition.
    pub token: i64,
    /// Deadline, up to and including which the lock is held.
    pub expires_at: i64,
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
    /// Next boundary.
    pub next_at: i64,
    /// Last boundary that has fired.
    pub fired_at: Option<i64>,
    /// Queue of the fired jobs.
    pub queue: String,
    /// Encoded payload of the fired jobs.
    #[serde(with = "payload::text")]
    pub payload: Vec<u8>,
    /// Priority of the fired jobs.
    pub priority: i64,
    /// Seconds from a fire to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings of the fired jobs.
    #[serde(flatten)]
    pub settings: JobSettings,
    /// IANA time zone of a cron schedule; `None` for an interval schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Rule for the missed boundaries; `None` for a schedule of [`Store::schedule`](crate::Store::schedule).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catch_up: Option<CatchUp>,
    /// Time at which `next_at` of a cron schedule was computed. It reveals a clock that was ahead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_at: Option<i64>,
    /// The schedule is paused. Its `next_at` stays, and may be in the past.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// A boundary is skipped while the last job is live.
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

    /// Returns `true` for a cron schedule and for a paused one. Engines keep these from
    /// [`Schedules::read_schedules`](super::Schedules::read_schedules).
    #[must_use]
    pub fn is_extended(&self) -> bool {
        self.zone.is_some() || self.is_paused
    }

    /// Returns `true` for an interval schedule with a [`CatchUp`], and for a schedule that skips while its job is live.
    /// These need [`Schedules::schedules_keep_rules`](super::Schedules::schedules_keep_rules).
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.skips_while_live || self.zone.is_none() && self.catch_up.is_some()
    }
}

/// Operations for those who run the service. Lists are in pages: up to `limit` entries with names greater
/// than `after`, ascending by their bytes.
#[facade]
pub trait Operate: Backend {
    /// Makes one round trip to the database.
    fn ping(&self) -> impl Future<Output = Result<()>> + Send;

    /// Returns numbers that tell how the database and the engine are doing, by name.
    fn facts(&self) -> impl Future<Output = Result<BTreeMap<&'static str, i64>>> + Send;

    /// Returns the names of up to `limit` queues that have jobs or a policy, or are paused, in any order.
    fn list_queues(&self, limit: i64) -> impl Future<Output = Result<Vec<String>>> + Send;

    /// Counts the jobs of each queue, each kind up to `limit`.
    fn count_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<JobCounts>>> + Send;

    /// Returns up to `limit` jobs of a list after a position.
    fn list_jobs(
        &self,
        queue: &str,
        list: JobList,
        after: JobPosition,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Returns the jobs of [`Operate::list_jobs`], ending with the one at which the sum of
    /// [`Job::page_bytes`] reaches `bytes`, which is at least 1. The default ignores `bytes`.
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

    /// Deletes those of the given jobs that are dead, and returns them. Frees their unique keys if these
    /// are still taken after the end of the jobs. Wakes the queue if a job had a group. A transaction takes them
    /// to requeue them, so there their fan-ins and runs stay.
    fn take_dead(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Pauses or resumes a queue. Returns `false` if it was so already. A request to claim jobs of a
    /// paused queue gets none. Wakes the queue if it is resumed.
    fn pause_queue(&self, queue: &str, paused: bool) -> impl Future<Output = Result<bool>> + Send;

    /// Returns `true` if the engine has the next three methods, and leaves [notices](super::notices_queue) of deaths. The default
    /// returns `false`.
    fn has_death_notices(&self) -> bool {
        false
    }

    /// Lets each death in a queue leave a notice from the commit on, or changes the settings of later notices. The default
    /// fails.
    ///
    /// A notice is a job in the commit of the death, whichever process makes that; an import leaves none. It is ready at once,
    /// and has the headers of the dead job and the payload `{"id":7,"attempts":3,"error":"…","payload":…}`. It wakes its queue.
    fn put_death_notices(&self, notices: &DeathNotices) -> impl Future<Output = Result<()>> + Send {
        let _ = notices;
        async { Err(lacks_death_notices()) }
    }

    /// Lets later deaths in a queue leave no notice. Returns `false` if they did not, as the default does.
    fn delete_death_notices(&self, queue: &str) -> impl Future<Output = Result<bool>> + Send {
        let _ = queue;
        async { Ok(false) }
    }

    /// Returns all queues whose deaths leave notices, ascending by the bytes of their names. The default returns none.
    fn list_death_notices(&self) -> impl Future<Output = Result<Vec<DeathNotices>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Returns `false` if a queue is paused, or has a limit or a rate that a claim has not passed. It is for a handler that
    /// has waited for its transaction. That has just begun, and must stay as new. The default returns `true`.
    fn may_start_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        has_passed_limit: bool,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, has_passed_limit);
        async { Ok(true) }
    }

    /// Corrects the claims of a queue that a clock ahead has made: if `claimed_at` is later than now
    /// and the deadline is still one lease after it, moves the deadline to one lease from now. Wakes
    /// the queue if there was such a claim. A sweep calls it; the default does nothing.
    fn shorten_claims(&self, queue: &str) -> impl Future<Output = Result<()>> + Send {
        let _ = queue;
        async { Ok(()) }
    }

    /// Returns streams.
    fn list_streams(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<StreamInfo>>> + Send;

    /// Returns up to `limit` saved offsets after that of `consumer` in `stream`, ascending by stream and
    /// consumer.
    fn list_consumers(
        &self,
        stream: &str,
        consumer: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ConsumerInfo>>> + Send;

    /// Deletes the saved offset of a consumer. Returns `false` if there is none.
    fn delete_consumer(
        &self,
        stream: &str,
        consumer: &str,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Returns locks that were not released.
    fn list_locks(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<LockInfo>>> + Send;

    /// Returns schedules.
    fn list_schedules(
        &self,
        after: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ScheduleInfo>>> + Send;

    /// Returns the policy of each queue and the numbers of its jobs, each up to `limit`. The default has none.
    fn count_policy_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<PolicyCounts>>> + Send {
        let _ = limit;
        std::future::ready(Ok(vec![PolicyCounts::default(); queues.len()]))
    }

    /// Returns jobs as [`Operate::list_jobs_within`] does. The default has none.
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

    /// Returns up to `limit` groups that a dead job holds up, by name. The default has none.
    fn held_groups(
        &self,
        queue: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<HeldGroup>>> + Send {
        let _ = (queue, limit);
        async { Ok(Vec::new()) }
    }

    /// Adds attempts to two rows of each queue: that of the current minute, and that of the worker. The queues
    /// are distinct. Then deletes the rows beyond the limits of [`ActivityRow`], possibly in another commit: of
    /// a queue's workers, this one and the latest others stay. The default does nothing.
    fn record_activity(
        &self,
        worker: &str,
        queues: &[(&str, AttemptCounts)],
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (worker, queues);
        async { Ok(()) }
    }

    /// Returns the latest `limit` rows of minutes and the latest `limit` rows of workers, whatever their age, in
    /// any order. The default has none.
    fn list_activity(&self, limit: i64) -> impl Future<Output = Result<Vec<ActivityRow>>> + Send {
        let _ = limit;
        async { Ok(Vec::new()) }
    }
}
