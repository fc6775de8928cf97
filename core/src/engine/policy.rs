//! The engine trait and the types for policies, groups and done jobs.

mod pace;
mod rules;

use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;
use serde::Serialize;

use super::{Backend, ClaimId, Job, JobPosition, Results};
use crate::error::{Error, Result};

pub use pace::Pace;
pub use rules::{Policy, Rate};

/// Policies, groups, keeping done jobs, outputs and progress.
///
/// This feature is optional. An engine without it has an empty `impl`. To support it, implement
/// every method that isn't labelled optional, and follow these rules in [`Queues`](super::Queues):
///
/// - Follow the queue's [`Policy`] when claiming, settling and sweeping.
/// - Wake the queue when a job with a group or policy finishes.
/// - Keep [`Job::joined_at`] when a grouped job is replaced or is the rerun of a key.
/// - Keep [`Job::progress`] when a job dies.
///
/// Also implement [`Streams::register_consumer_by_key`](super::Streams::register_consumer_by_key).
#[facade]
pub trait Policies: Backend {
    /// Returns `true` if the engine implements this trait.
    ///
    /// The default returns `false`.
    fn has_policies(&self) -> bool {
        false
    }

    /// Returns `true` if the engine stores [`Policy::group_rate()`] and enforces it when claiming.
    ///
    /// **Optional** (per-group rate limits). The default returns `false`.
    fn has_group_rates(&self) -> bool {
        false
    }

    /// Stores an already validated policy, or deletes the stored one if `policy` is empty. Wakes
    /// the queue.
    ///
    /// The default returns an error.
    fn set_policy(&self, queue: &str, policy: Policy) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, policy);
        async { Err(lacks_policies("setting a policy failed")) }
    }

    /// Returns the queue's policy.
    ///
    /// The default returns an empty policy.
    fn read_policy(&self, queue: &str) -> impl Future<Output = Result<Policy>> + Send {
        let _ = queue;
        async { Ok(Policy::default()) }
    }

    /// Makes the queue's rate limits allow their next claims `by_us` microseconds earlier, or later
    /// if `by_us` is negative.
    ///
    /// The default does nothing.
    ///
    /// A running test [`Clock`](crate::testing::Clock) advances in whole seconds, so a draining
    /// worker uses this to skip fractions of a second.
    fn shift_rate(&self, queue: &str, by_us: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, by_us);
        async { Ok(()) }
    }

    /// Stores progress for each claim that is still valid. Returns `true` for each report that was
    /// *skipped* because the job's row is locked.
    ///
    /// The default returns an error.
    fn save_progress(
        &self,
        reports: &[Progress<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send {
        let _ = reports;
        async { Err(lacks_policies("saving progress failed")) }
    }

    /// Returns the `ids` whose jobs have expired or aren't live in this queue.
    ///
    /// The default returns an error.
    fn ended_jobs(
        &self,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, ids);
        async { Err(lacks_policies("waiting for jobs failed")) }
    }

    /// Moves a live job to dead storage ([`EXPIRED`](super::EXPIRED)) if it has expired and isn't locked by a
    /// transaction.
    ///
    /// The default leaves the job for the next claim or sweep.
    fn expire_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, id);
        async { Ok(()) }
    }

    /// Returns each queue's policy and related job counts, capping every count at `limit`.
    ///
    /// The default returns empty policies and zero counts.
    fn count_policy_jobs(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> impl Future<Output = Result<Vec<PolicyCounts>>> + Send {
        let _ = limit;
        std::future::ready(Ok(vec![PolicyCounts::default(); queues.len()]))
    }

    /// Like [`Operate::list_jobs_within`](super::Operate::list_jobs_within), for a [`PolicyList`].
    ///
    /// The default returns an empty list.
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
    /// The default returns an empty list.
    fn held_groups(
        &self,
        queue: &str,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<HeldGroup>>> + Send {
        let _ = (queue, limit);
        async { Ok(Vec::new()) }
    }
}

/// The longest interval between reads while waiting for a job to finish. Polling is needed because
/// a job that was claimed before its queue had a policy may finish without sending a wake.
pub const POLICY_REREAD: Duration = Duration::from_secs(1);

/// The progress of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress<'a> {
    /// The attempt's claim.
    pub claim: ClaimId<'a>,
    /// The encoded value, stored as it is.
    pub value: &'a [u8],
}

/// Selects jobs that no [`JobList`](super::JobList) covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PolicyList {
    /// Pending jobs that haven't been claimed since their group admitted them, ordered by id.
    Opened,
    /// Waiting jobs, by id.
    Waiting,
    /// Done jobs within their retention period, latest `kept_until` first.
    Done,
    /// The same for cancelled jobs. Only for an engine with [workflows](super::Workflows).
    Cancelled,
}

impl PolicyList {
    /// Returns the position of a job in this list.
    #[must_use]
    pub fn position(self, job: &Job) -> JobPosition {
        match self {
            Self::Opened | Self::Waiting => [0, 0, job.id],
            Self::Done | Self::Cancelled => [0, !job.kept_until.unwrap_or(0), !job.id],
        }
    }
}

/// A queue's policy, and the numbers of jobs in each [`PolicyList`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PolicyCounts {
    /// The policy.
    pub policy: Policy,
    /// Number of jobs in [`PolicyList::Opened`].
    pub opened: i64,
    /// Number of waiting jobs.
    pub waiting: i64,
    /// Number of done jobs.
    pub done: i64,
    /// Number of cancelled jobs that are kept.
    pub cancelled: i64,
    /// Number of suspended workflows. They are also counted as pending or waiting jobs.
    pub suspended: i64,
    /// How many seconds a claimable grouped job has gone unclaimed, if there is such a job.
    pub unclaimed_s: Option<i64>,
}

/// A group that is blocked by a dead job. See [`Queue::held_groups`](crate::Queue::held_groups).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HeldGroup {
    /// Name of the group.
    pub group: String,
    /// The lowest id among the group's dead jobs.
    pub dead_job: i64,
    /// The number of jobs waiting in the group.
    pub waiting: i64,
}

impl HeldGroup {
    /// Creates an entry, for engines.
    #[must_use]
    pub fn new(group: String, dead_job: i64, waiting: i64) -> Self {
        Self {
            group,
            dead_job,
            waiting,
        }
    }
}

/// Returns the error of an engine without policies.
pub(crate) fn lacks_policies(context: &'static str) -> Error {
    Error::unsupported(
        context,
        "the engine lacks policies, see `Policies::has_policies`",
    )
}
