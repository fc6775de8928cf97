//! Types for finding and repairing stuck work.

use serde::{Deserialize, Serialize};

/// An entry in a job's [error history](crate::Job::errors).
///
/// ```
/// # fn example(job: alkstore::Job) {
/// for error in &job.errors {
///     println!("attempt {}: {}", error.attempt, error.message);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobError {
    /// The attempt that failed. The count starts over after a requeue or a completed step.
    pub attempt: i64,
    /// The unix second at which the failure was recorded.
    pub at: i64,
    /// The worker that ran the attempt.
    pub worker: Option<String>,
    /// The error's first [`JobError::MAX_CHARS`] characters.
    pub message: String,
}

impl JobError {
    /// The length of a full history: the first error and the last four.
    pub const MAX_ENTRIES: usize = 5;
    /// The maximum length of a message, in Unicode characters.
    pub const MAX_CHARS: usize = 500;
    /// The message for an attempt that never reported a result, usually because its worker crashed.
    pub const LEASE_EXPIRED: &str = "the lease expired";
    /// Part of the message for a handler that returned `Ok` while its workflow owed compensations.
    pub const REFUSED_SUCCESS: &str = "so it can only succeed after `point_of_no_return`";
    /// The start of the message for a handler that doesn't match its workflow's stored steps.
    pub const REFUSED_CHANGE: &str = "the handler doesn't match the stored steps";

    /// Adds this to a history, which keeps its first entry if it is full.
    pub(crate) fn append_to(self, errors: &mut Vec<Self>) {
        if errors.len() >= Self::MAX_ENTRIES {
            errors.remove(1);
        }
        errors.push(self);
    }
}

/// The result of [`Queue::run_now`](crate::Queue::run_now). Only `Ready` means that the job changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunNowOutcome {
    /// The delay, backoff or sleep was ended.
    Ready,
    /// The job is running, or was already due.
    NotDelayed,
    /// The workflow is waiting for a signal or for its children. Ending that wait would look like a
    /// timeout to the handler, so send the signal or finish the children instead.
    Waiting,
    /// There is no such live job, or it has expired.
    NotFound,
}

/// A request for a page of suspended workflows, ordered by
/// [`Step::suspended_at`](crate::Step::suspended_at) and then by workflow id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SuspendedPage<'a> {
    /// The queue.
    pub queue: &'a str,
    /// If set, only waits with this name.
    pub name: Option<&'a str>,
    /// If set, only workflows that were suspended at least this many seconds ago.
    pub min_age_s: Option<i64>,
    /// The suspension time and workflow id to start after.
    pub after: (i64, i64),
    /// Maximum number of jobs.
    pub limit: i64,
    /// Stop after the job that brings the total [size](crate::Job::page_bytes) to this or more.
    pub bytes: i64,
}

/// A signal whose workflow is waiting for a signal with another name. See
/// [`Store::unexpected_signals`](crate::Store::unexpected_signals).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct UnexpectedSignal {
    /// The workflow's queue.
    pub queue: String,
    /// The id of the workflow's current job.
    pub job: i64,
    /// The name of the signal that was sent.
    pub name: String,
    /// The unix second at which it was sent.
    pub sent_at: i64,
    /// The name of the signal that the workflow is waiting for.
    pub awaited: String,
}

/// The steps to delete when a workflow is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForgetSteps<'a> {
    /// The workflow's queue.
    pub queue: &'a str,
    /// The workflow's id.
    pub run_id: i64,
    /// The number of the first step to delete.
    pub from: i64,
    /// Whether the signals that these steps consumed are stored again.
    pub returns_signals: bool,
    /// The [numbers](crate::Signal::number) of unconsumed signals to delete first.
    pub discarded_signals: &'a [i64],
}

/// The new job that replaces a dead one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequeuedJob<'a> {
    /// The original id.
    pub run_id: i64,
    /// The new job's id.
    pub job: i64,
    /// Whether the job has never begun a workflow.
    pub is_plain: bool,
    /// The dead job's error history.
    pub errors: &'a [JobError],
}
