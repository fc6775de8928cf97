//! Types for cancelling, continuing and finding workflows.

/// How a caller refers to a workflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAddress<'a> {
    /// The [workflow's id](crate::Job::run_id), or the id of its current job.
    Id(i64),
    /// The unique key of its job.
    Key(&'a str),
}

/// A workflow and the job that currently stands for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunIds {
    /// The job's [`run_id`](crate::Job::run_id), or its own id if it has none.
    pub run_id: i64,
    /// The job's id.
    pub job: i64,
}

/// The jobs that [`Workflows::request_cancel`](crate::engine::Workflows::request_cancel) applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelTarget<'a> {
    /// One live or dead job.
    Run {
        /// The job's queue.
        queue: &'a str,
        /// The workflow's id, or the id of its current job.
        id: i64,
    },
    /// All live members of a fan-in.
    Members {
        /// The members' queue.
        queue: &'a str,
        /// The fan-in's id.
        fan_in: i64,
    },
}

/// The result of [`Workflow::request_cancel`](crate::Workflow::request_cancel).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CancelOutcome {
    /// The job hadn't started and had no signals, so it was cancelled immediately.
    Cancelled,
    /// The request is stored. That doesn't promise a cancellation: a workflow completes normally if it has no
    /// wait left, or [begins its point of no return](crate::Workflow::is_past_point_of_no_return_tx) just then.
    Requested,
    /// The workflow is dead or expired. The request is stored, and takes effect after a requeue.
    Dead,
    /// There is no such live or dead workflow. Nothing was stored.
    NotFound,
    /// The workflow's [point of no return](crate::worker::Attempt::point_of_no_return) has begun, so it ignores the
    /// request, unless it starts over with `continue_with`. Engines never return this.
    TooLate,
}

/// How [`Workflows::end_run`](crate::engine::Workflows::end_run) ends a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnd<'a> {
    /// Finish the job as [`Queues::cancel_job`](crate::engine::Queues::cancel_job) would, with the
    /// same effects on its key, group and fan-in. If the queue keeps done jobs, keep this one for
    /// as long, with its steps, as [`JobState::Cancelled`](crate::JobState::Cancelled).
    Cancelled,
    /// Start the workflow over in the same job.
    ///
    /// Delete its steps, and give up their fan-ins as if the workflow had been deleted. Make the
    /// job pending and ready as of now, with no attempts, error or progress, and mark the workflow
    /// as begun. Keep everything else, including the claim count, the job's position in its group,
    /// signals and cancellation requests.
    Continue {
        /// The new encoded payload.
        payload: &'a [u8],
        /// The new encoded headers, stored as they are.
        headers: &'a str,
    },
}
