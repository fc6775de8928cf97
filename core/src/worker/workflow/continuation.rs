//! Counting a workflow's continuations, so that each gets its own idempotency keys.
//!
//! `step_key` is synchronous, so the count must arrive with the claim. A header does that, survives
//! requeues and exports, and costs other jobs nothing. Its value is `<workflow id>/<count>`, so
//! that it has no effect on another job to which the application copies the headers.

use crate::engine::Job;
use crate::error::Result;
use crate::headers::{CONTINUATION, SAGA};
use crate::worker::jobs::claimed::Continuation;

/// Returns the payload and headers with which the workflow starts over.
pub(super) fn next(job: &Job, payload: Vec<u8>) -> Result<Continuation> {
    let count = count(job).unwrap_or(0).wrapping_add(1);
    // The job may have owed when it was claimed.
    let mut headers = job.headers.without(&[SAGA]);
    headers.insert(CONTINUATION, format!("{}/{count}", job.run_or_own_id()));
    let headers = headers.encode()?.unwrap_or_default();
    Ok(Continuation { payload, headers })
}

/// Returns how often the workflow has continued, or `None` if it never has.
pub(crate) fn count(job: &Job) -> Option<u64> {
    let (run_id, count) = job.headers.continuation()?;
    (run_id == job.run_or_own_id()).then_some(count)
}
