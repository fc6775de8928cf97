//! Policies, groups and done jobs: the values that the library and an engine exchange.

mod pace;
mod rules;

use std::time::Duration;

use serde::Serialize;

use super::{ClaimId, Job, JobPosition};
use crate::error::Error;

pub use pace::Pace;
pub use rules::{Policy, Rate};

/// Longest wait for the end of a job without a read. The end of a claim from before the queue's policy may wake no
/// receiver.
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

/// A list of jobs that are in no [`JobList`](super::JobList).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PolicyList {
    /// Pending jobs that their group has opened and that no claim has taken since, by id.
    Opened,
    /// Waiting jobs, by id.
    Waiting,
    /// Done jobs within their retention. Those that are kept longest come first.
    Done,
}

impl PolicyList {
    /// Returns the position of a job in this list.
    #[must_use]
    pub fn position(self, job: &Job) -> JobPosition {
        match self {
            Self::Opened | Self::Waiting => [0, 0, job.id],
            Self::Done => [0, !job.kept_until.unwrap_or(0), !job.id],
        }
    }
}

/// A queue's policy, and the numbers of jobs in each [`PolicyList`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PolicyCounts {
    /// The policy.
    pub policy: Policy,
    /// Number of opened jobs.
    pub opened: i64,
    /// Number of waiting jobs.
    pub waiting: i64,
    /// Number of done jobs.
    pub done: i64,
    /// Seconds for which a grouped job has been waiting for nothing but a claim, if one is.
    pub unclaimed_s: Option<i64>,
}

/// A group that a dead job holds up, see [`Queue::held_groups`](crate::Queue::held_groups).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HeldGroup {
    /// Name of the group.
    pub group: String,
    /// Lowest id of its dead jobs.
    pub dead_job: i64,
    /// Number of its waiting jobs.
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
    Error::database(
        context,
        "the engine lacks policies, see `Queues::has_policies`",
    )
}
