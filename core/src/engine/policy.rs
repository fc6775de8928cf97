//! Types for policies, groups and done jobs.

mod pace;
mod rules;

use std::time::Duration;

use serde::Serialize;

use super::{ClaimId, Job, JobPosition};
use crate::error::Error;

pub use pace::Pace;
pub use rules::{Policy, Rate};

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
    /// The same for cancelled jobs. Needs [workflow control](super::Queues::has_run_control).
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
        "the engine lacks policies, see `Queues::has_policies`",
    )
}

pub(crate) const LACKS_LONG_RETRIES: &str =
    "the engine lacks `free_group_on_retry`, see `Queues::has_long_retries`";
