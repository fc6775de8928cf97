//! Moving a database to another engine: everything that is stored, as records.

use std::future::Future;

use alkstore_macros::facade;
use serde::{Deserialize, Serialize};

use crate::engine::backend::{Backend, Scope};
use crate::engine::job::Job;
use crate::engine::operate::{ConsumerInfo, LockInfo, ScheduleInfo, StreamInfo};
use crate::engine::stream::StreamEvent;
use crate::error::Result;

/// The greatest numbers that were ever used. No engine uses them again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LastIds {
    /// Id of a job.
    pub job: i64,
    /// Fencing token of a lock.
    pub lock_token: i64,
}

/// A taken key of a unique job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyInfo {
    /// Queue of the job.
    pub queue: String,
    /// The key.
    pub key: String,
    /// Id of the live job that has the key, or of the last one.
    pub job: i64,
    /// Seconds for which the key stays taken after the job, or its next run, has ended.
    pub unique_for_s: i64,
    /// Unix second at which the key is free; `None` while its job is live.
    pub free_at: Option<i64>,
    /// Job that is enqueued when the live one ends. It has no id yet.
    pub next_run: Option<Job>,
}

/// One entry of a database. Records are the same on every engine, and can be written as JSON.
///
/// ```
/// use alkstore::Record;
///
/// let line = r#"{"record":"paused","queue":"mail"}"#;
/// let record: Record = serde_json::from_str(line)?;
/// assert_eq!(record, Record::Paused { queue: "mail".to_owned() });
/// assert_eq!(serde_json::to_string(&record)?, line);
/// # Ok::<_, serde_json::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Record {
    /// The greatest numbers that were ever used.
    LastIds(LastIds),
    /// An event of a stream.
    Event(StreamEvent),
    /// The first and last offset of a stream, after its events.
    Stream(StreamInfo),
    /// The saved offset of a consumer.
    Consumer(ConsumerInfo),
    /// A lock.
    Lock(LockInfo),
    /// An interval schedule that is not paused.
    Schedule(ScheduleInfo),
    /// A live or dead job without a group, a fan-in or a run.
    Job(Box<Job>),
    /// A taken key of a unique job.
    Key(Box<KeyInfo>),
    /// A paused queue.
    Paused {
        /// Name of the queue.
        queue: String,
    },
    /// A cron schedule, or a paused schedule of either kind.
    ExtendedSchedule(ScheduleInfo),
    /// A job that has a group, a fan-in or a run, or is done.
    ExtendedJob(Box<Job>),
    /// The policy of a queue.
    Policy {
        /// Name of the queue.
        queue: String,
        /// Its policy.
        policy: super::policy::Policy,
    },
    /// A schedule of any kind that [has rules](ScheduleInfo::has_rules).
    ScheduleWithRules(ScheduleInfo),
    /// A queue whose deaths leave notices.
    DeathNotices(super::DeathNotices),
    /// A member of a fan-in that has ended.
    EndedMember(super::EndedMember),
    /// A fan-in, after all its jobs and ended members. An import does not store the numbers of those.
    FanIn(super::FanIn),
    /// A step of a run, after all jobs.
    Step(super::Step),
    /// A signal that its run has not consumed, after all steps.
    Signal(super::Signal),
}

impl From<Job> for Record {
    /// Chooses the kind, so that a release that would misread the job refuses its record.
    fn from(job: Job) -> Self {
        match job.group.is_some() || job.done_at.or(job.run_id).is_some() || job.has_fan_in() {
            true => Self::ExtendedJob(Box::new(job)),
            false => Self::Job(Box::new(job)),
        }
    }
}

impl From<ScheduleInfo> for Record {
    /// Chooses the kind, so that a release that would misread the schedule refuses its record.
    fn from(schedule: ScheduleInfo) -> Self {
        match schedule.is_extended() {
            _ if schedule.has_rules() => Self::ScheduleWithRules(schedule),
            true => Self::ExtendedSchedule(schedule),
            false => Self::Schedule(schedule),
        }
    }
}

/// Reading and writing all entries of a database.
#[facade]
pub trait Transfer: Backend {
    /// Returns the greatest numbers that were ever used.
    fn last_ids(&self) -> impl Future<Output = Result<LastIds>> + Send;

    /// Returns jobs of all queues, either live or dead ones, with ids greater than `after`, ascending: up
    /// to `limit`, ending with the job at which the sum of their payloads reaches `bytes`. Their last
    /// errors may count too.
    fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Returns up to `limit` taken keys after the key `key` of `queue`, ascending by queue and key. The
    /// page may end once the payloads of its next runs reach [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES).
    fn export_keys(
        &self,
        queue: &str,
        key: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<KeyInfo>>> + Send;

    /// Deletes everything but events, and resumes all queues except for `paused`.
    fn clear(&self, paused: &str) -> impl Future<Output = Result<()>> + Send;

    /// Returns `true` if [`Transfer::import`] stores this record, or fails for it. The store refuses other
    /// records, so that none is dropped. The default accepts the kinds up to [`Record::Paused`].
    fn imports(&self, record: &Record) -> bool {
        matches!(
            record,
            Record::LastIds(_)
                | Record::Event(_)
                | Record::Stream(_)
                | Record::Consumer(_)
                | Record::Lock(_)
                | Record::Schedule(_)
                | Record::Job(_)
                | Record::Key(_)
                | Record::Paused { .. }
        )
    }

    /// Writes records as they are, with their ids, offsets, tokens and times. An entry that exists is
    /// replaced, and a stream loses the events before its first one. Numbers that the database gives out
    /// later are greater than those of the records. Wakes no receiver. Outside of a transaction, it may commit
    /// several times.
    fn import(
        &self,
        scope: Scope<'_, Self::Conn>,
        records: &[Record],
    ) -> impl Future<Output = Result<()>> + Send;
}
