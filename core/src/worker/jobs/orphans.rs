//! Finding jobs that are leased to this worker without its knowledge.
//!
//! That happens when a claim commits but its reply is lost, or sits unread because a handler is
//! blocking the runtime. Each `Worker::run` claims under a unique name, so we can look them up.

use std::time::Duration;

use super::claimed::{key_of, seconds};
use super::state::Key;
use super::tracker::Tracker;
use crate::engine::{Engine, JobList};
use crate::error::Result;

/// Jobs are listed with their payloads, so pages are kept small.
const PAGE_SIZE: i64 = 100;

pub(super) struct Orphan {
    pub(super) key: Key,
    pub(super) lease: Duration,
}

/// The result can include a job that the worker completed during the search. That is harmless,
/// because renewing or releasing a finished claim has no effect.
pub(super) async fn find<E: Engine>(tracker: &Tracker<E>) -> Result<Vec<Orphan>> {
    let engine = tracker.queue.engine_if_open()?;
    let queue = tracker.queue.shared_name();
    let mut orphans = Vec::new();
    let mut after = JobList::START;
    loop {
        let page = engine.list_jobs(queue, JobList::Processing, after, PAGE_SIZE);
        let page = page.await?;
        let Some(last) = page.last() else {
            // A large claim looks stalled while it is being decoded, and may have arrived by now.
            // Renewing its jobs would lock them just as they are acked.
            tracker.read(|state| {
                orphans.retain(|orphan: &Orphan| !state.holds_with_any_stamp(orphan.key))
            });
            return Ok(orphans);
        };
        after = JobList::Processing.position(last);
        for job in page {
            let key = key_of(&job);
            let is_ours = job.worker_id.as_ref() == Some(&tracker.shared.worker);
            if is_ours && !tracker.read(|state| state.holds_with_any_stamp(key)) {
                let lease = seconds(job.visibility_timeout_s);
                orphans.push(Orphan { key, lease });
            }
        }
    }
}
