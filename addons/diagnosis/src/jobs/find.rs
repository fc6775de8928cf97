//! Looking up jobs by id or key. A returned job's `queue` is a label, not the stored name.

use alkstore::engine::{Operate as _, Policies as _, Transfer as _, Workflows as _};
use alkstore::{BoxedEngine, BoxedStore, Error, Job, Queue};

use crate::{Result, label};

/// Finds a job by its id, or by its original id if it was requeued. Searches all queues unless one
/// is given.
pub async fn by_id(store: &BoxedStore, queue: Option<&str>, id: i64) -> Result<Option<Job>> {
    if let Some(queue) = queue {
        return in_queue(store, queue, id).await;
    }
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
    if store.engine().has_runs() {
        return match store.engine().find_queue_of(id).await? {
            Some(stored) => in_queue(store, &label::from_stored(&stored), id).await,
            None => Ok(None),
        };
    }
    // An engine without workflows can only look up retained jobs within a queue, at the cost of
    // a query each. Start with the queues that have retained jobs.
    let queues = store.engine().list_queues(i64::MAX).await?;
    let queues = Vec::from_iter(queues.iter().map(String::as_str));
    let counts = store.engine().count_policy_jobs(&queues, 1).await?;
    let has_retained = |index: usize| {
        counts
            .get(index)
            .is_some_and(|counts| counts.done + counts.cancelled > 0)
    };
    let mut queues = Vec::from_iter(queues.iter().enumerate());
    queues.sort_by_key(|(index, _)| !has_retained(*index));
    for (_, stored) in queues {
        if let Some(job) = in_queue(store, &label::from_stored(stored), id).await? {
            return Ok(Some(job));
        }
    }
    Ok(None)
}

/// Finds the job with this id, and each queue's latest job with this exact key, in any state.
/// Searches all queues unless one is given.
pub async fn by_id_or_key(store: &BoxedStore, queue: Option<&str>, text: &str) -> Result<Vec<Job>> {
    let mut found = Vec::new();
    if let Ok(id) = text.parse() {
        found.extend(by_id(store, queue, id).await?);
    }
    if !store.engine().has_runs() {
        return Ok(found);
    }
    let mut queues = Vec::new();
    if let Some(name) = queue {
        queues.push((name.to_owned(), label::queue(store, name)?));
    } else {
        let mut stored = store.engine().list_queues(i64::MAX).await?;
        stored.sort_unstable();
        // Reserved queues, such as the marker of an unfinished import, can't be opened.
        queues.extend(stored.iter().filter_map(|stored| {
            let name = label::from_stored(stored);
            label::queue(store, &name).ok().map(|queue| (name, queue))
        }));
    }
    for (name, queue) in queues {
        if let Some(job) = by_key(&queue, text).await?
            && found.iter().all(|other| other.id != job.id)
        {
            found.push(labelled(job, name));
        }
    }
    Ok(found)
}

async fn by_key(queue: &Queue<BoxedEngine>, key: &str) -> Result<Option<Job>> {
    let workflow = queue.workflow_by_key(key);
    match workflow.latest().await {
        // No job has a key that is invalid.
        Err(Error::InvalidName { .. }) => Ok(None),
        found => Ok(found?),
    }
}

async fn in_queue(store: &BoxedStore, name: &str, id: i64) -> Result<Option<Job>> {
    let queue = label::queue(store, name)?;
    let found = queue.get_job(id).await?;
    Ok(found.map(|job| labelled(job, name.to_owned())))
}

pub fn labelled(mut job: Job, queue: String) -> Job {
    job.queue = queue;
    job
}
