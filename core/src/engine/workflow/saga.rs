//! Types for sagas.

/// The jobs that [`Workflows::find_runs`](crate::engine::Workflows::find_runs) looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunFilter<'a> {
    /// All live members of a fan-in that have begun a workflow.
    BegunMembers {
        /// The fan-in's id.
        fan_in: i64,
    },
    /// The ended members of a fan-in that were deleted or expired during an attempt, and whose lease hasn't
    /// ended yet. See [`Workflows::roll_back_run`](crate::engine::Workflows::roll_back_run).
    CutOffMembers {
        /// The fan-in's id.
        fan_in: i64,
    },
    /// This workflow, if it has a cancellation request and its job can be locked without waiting. Hold that
    /// lock until the commit, and read the request after taking it.
    Requested {
        /// The workflow's id.
        run_id: i64,
    },
    /// The dead jobs in `ids` that were the last to have their unique key. In a transaction, no other
    /// job may take those keys until the commit.
    ///
    /// An engine may leave out a job whose lease or expiry ended it. Jobs that it leaves out aren't
    /// [restarted](crate::Restart::only_retries) or [requeued](crate::SpareReason::KeyWasReused) in bulk.
    LastWithKey {
        /// The jobs' queue.
        queue: &'a str,
        /// The jobs' ids.
        ids: &'a [i64],
    },
    /// The done or cancelled job with this unique key and the highest id, if it is still kept.
    LatestKept {
        /// The job's queue.
        queue: &'a str,
        /// The unique key.
        key: &'a str,
    },
}

/// The engine's part of rolling back a workflow. See
/// [`Workflows::roll_back_run`](crate::engine::Workflows::roll_back_run).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rollback<'a> {
    /// The workflow's queue.
    pub queue: &'a str,
    /// The id of its live or dead job, which this transaction has locked.
    pub job: i64,
    /// That job's new encoded headers.
    pub headers: &'a str,
    /// The jobs that this transaction has enqueued as compensations, in the order in which they run.
    pub compensations: &'a [i64],
    /// The fan-ins of the workflow's joins.
    pub joins: &'a [i64],
    /// The workflow ids of children that were requeued, and so are no longer members of a join.
    pub requeued_children: &'a [i64],
    /// Whether to end the live job as for [`RunEnd::Cancelled`](crate::engine::RunEnd::Cancelled).
    pub cancels: bool,
}
