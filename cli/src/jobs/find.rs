//! Looking up one job. The returned job's `queue` is a label, not the stored name.

use alkstore::engine::{Operate as _, Queues as _, Transfer as _};
use alkstore::{BoxedStore, Job};

use crate::{Result, label};

/// Finds a job in any queue by its id, or by its original id if it was requeued.
pub(crate) async fn by_id(store: &BoxedStore, id: i64) -> Result<Option<Job>> {
    for dead in [false, true] {
        let next = store
            .engine()
            .export_jobs(dead, id.saturating_sub(1), 1, 1)
            .await?;
        if let Some(mut job) = next.into_iter().find(|job| job.id == id) {
            job.queue = label::from_stored(&job.queue);
            return Ok(Some(job));
        }
    }
    // Retained jobs and original ids can only be looked up within a queue.
    for stored in store.engine().list_queues(i64::MAX).await? {
        let name = label::from_stored(&stored);
        let queue = label::queue(store, &name)?;
        let found = if store.engine().has_run_control() {
            queue.workflow(id).get().await?
        } else {
            queue.get_job(id).await?
        };
        if let Some(job) = found {
            return Ok(Some(labelled(job, name)));
        }
    }
    Ok(None)
}

pub(super) async fn by_key(store: &BoxedStore, queue: &str, key: &str) -> Result<Option<Job>> {
    let found = label::queue(store, queue)?
        .workflow_by_key(key)
        .get()
        .await?;
    Ok(found.map(|job| labelled(job, queue.to_owned())))
}

fn labelled(mut job: Job, queue: String) -> Job {
    job.queue = queue;
    job
}
