//! The engine trait and record types for exporting and importing a database.

use std::future::Future;

use alkstore_macros::facade;
use serde::{Deserialize, Serialize};

use crate::engine::job::Job;
use crate::engine::operate::{ConsumerInfo, LockInfo, ScheduleInfo, StreamInfo};
use crate::engine::stream::StreamEvent;
use crate::engine::{Backend, Scope};
use crate::error::Result;

/// The highest job id and lock token ever issued. Exported so that the destination never reuses
/// them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LastIds {
    /// The highest job id.
    pub job: i64,
    /// The highest fencing token.
    pub lock_token: i64,
}

/// A unique key that is currently taken.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyInfo {
    /// Queue of the job.
    pub queue: String,
    /// The key.
    pub key: String,
    /// The id of the live job that holds the key, or of the last job that held it.
    pub job: i64,
    /// How many seconds the key stays taken after the job, or its rerun, finishes.
    pub unique_for_s: i64,
    /// Unix second at which the key is free; `None` while its job is live.
    pub free_at: Option<i64>,
    /// The rerun to enqueue when the live job finishes. It has no id yet.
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
    /// The highest job id and lock token ever issued.
    LastIds(LastIds),
    /// An event of a stream.
    Event(StreamEvent),
    /// A stream's first and last offsets. Follows the stream's events.
    Stream(StreamInfo),
    /// The saved offset of a consumer.
    Consumer(ConsumerInfo),
    /// A lock.
    Lock(LockInfo),
    /// An interval schedule that is not paused.
    Schedule(ScheduleInfo),
    /// A live or dead job without a group, fan-in or workflow.
    Job(Box<Job>),
    /// A unique key that is currently taken.
    Key(Box<KeyInfo>),
    /// A paused queue.
    Paused {
        /// Name of the queue.
        queue: String,
    },
    /// A cron schedule, or a paused schedule of either kind.
    ExtendedSchedule(ScheduleInfo),
    /// A job that is done, or has a group, fan-in or workflow.
    #[serde(alias = "continued_job", alias = "saga_job")]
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
    /// A queue that has death notices enabled.
    DeathNotices(super::DeathNotices),
    /// A finished member of a fan-in.
    EndedMember(super::EndedMember),
    /// A fan-in. Follows all its jobs and finished members, whose counts an import doesn't store.
    FanIn(super::FanIn),
    /// A workflow step. Follows all jobs.
    #[serde(alias = "saga_step")]
    Step(super::Step),
    /// A signal that its workflow hasn't consumed. Follows all steps.
    #[serde(alias = "cancel_request")]
    Signal(super::Signal),
    /// The database's [salt](super::Workflows::step_key_salt), if it has one. Precedes all other records.
    StepKeySalt {
        /// The salt. In JSON it is a string, because some tools round large numbers.
        #[serde(with = "decimal")]
        salt: i64,
    },
}

mod decimal {
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(number: &i64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(number)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
        String::deserialize(from)?
            .parse()
            .map_err(de::Error::custom)
    }
}

impl From<Job> for Record {
    /// Picks the variant so that an engine without a feature can reject a job that uses it.
    fn from(job: Job) -> Self {
        if job.group.is_some() || job.done_at.or(job.run_id).is_some() || job.has_fan_in() {
            Self::ExtendedJob(Box::new(job))
        } else {
            Self::Job(Box::new(job))
        }
    }
}

impl From<ScheduleInfo> for Record {
    /// Picks the variant so that an engine without a feature can reject a schedule that uses it.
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
    /// Returns the highest job id and lock token ever issued.
    ///
    /// **Required.**
    fn last_ids(&self) -> impl Future<Output = Result<LastIds>> + Send;

    /// Returns up to `limit` jobs from all queues with ids greater than `after`, in ascending
    /// order. `dead` selects dead jobs instead of live ones.
    ///
    /// **Required.**
    ///
    /// Stop after the job that brings the total payload size to `bytes` or more. You may count last
    /// errors towards that size.
    fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Returns up to `limit` taken unique keys after the cursor `(queue, key)`, ordered by queue
    /// and then key. You may stop early once the reruns' payloads total
    /// [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES).
    ///
    /// **Required.**
    fn export_keys(
        &self,
        queue: &str,
        key: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<KeyInfo>>> + Send;

    /// Deletes everything but events, and resumes all queues except for `paused`.
    ///
    /// **Required.**
    ///
    /// Also delete the [salt](super::Workflows::step_key_salt), so that the workflows of a source
    /// without one keep their step keys.
    fn clear(&self, paused: &str) -> impl Future<Output = Result<()>> + Send;

    /// Returns `true` if [`Transfer::import`] recognizes this record, and will either store it or
    /// return an error. The store rejects other records, so that none is silently dropped.
    ///
    /// **Optional** (importing the data of optional features). The default accepts the variants up
    /// to and including [`Record::Paused`].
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

    /// Writes records unchanged, preserving their ids, offsets, tokens and times.
    ///
    /// **Required.**
    ///
    /// Replace existing entries, and delete any events before an imported stream's first offset.
    /// Ids, offsets and tokens issued afterwards must be greater than the imported ones. Don't wake
    /// any receivers. Outside a transaction, the import may use several commits.
    fn import(
        &self,
        scope: Scope<'_, Self::Conn>,
        records: &[Record],
    ) -> impl Future<Output = Result<()>> + Send;
}
