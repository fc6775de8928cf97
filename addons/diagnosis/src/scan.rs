//! Reading a queue's jobs at a bounded cost.
//!
//! Groups, errors and most states have no index, because each would add writes for every job. So we read the
//! claim indexes, and filter or count here. Nothing here is redacted, so callers must apply
//! [`Privacy`](crate::privacy::Privacy).

mod counts;
mod cursor;
mod sample;
mod status;

use alkstore::engine::{Operate as _, Policies as _, Workflows as _};
use alkstore::{BoxedStore, Job, Step};

use crate::outages::{Failing, cause_of_death};
use crate::{Result, label};
pub use counts::Counts;
pub use cursor::{Cursor, List};
pub use sample::Sample;
pub use status::Status;

/// A read ends early at this size.
const CHUNK_BYTES: usize = 2 << 20;

/// A job whose `queue` is a label, and what it is waiting for.
pub struct Listed {
    pub job: Job,
    pub wait: Option<Step>,
    pub failing: Option<Failing>,
    pub status: Status,
}

impl Listed {
    pub fn new(job: Job, wait: Option<Step>, now: i64) -> Self {
        let failing = Failing::of(&job, wait.as_ref()).filter(|_| job.run_at > now);
        Self {
            status: Status::of(&job, wait.is_some(), failing.is_some(), now),
            job,
            wait,
            failing,
        }
    }

    pub async fn of_all(store: &BoxedStore, jobs: Vec<Job>, now: i64) -> Result<Vec<Self>> {
        let waits = crate::outages::waits(store, &jobs).await?;
        let listed = jobs.into_iter().zip(waits);
        Ok(listed
            .map(|(job, wait)| Self::new(job, wait, now))
            .collect())
    }

    /// Returns the error by which a retrying or dead job is grouped.
    pub fn error(&self) -> Option<String> {
        match &self.failing {
            Some(failing) => Some(failing.error.clone()),
            None => (self.status == Status::Dead).then(|| cause_of_death(&self.job)),
        }
    }
}

pub struct Chunk {
    pub jobs: Vec<Job>,
    /// Where the same list goes on.
    pub next: Option<Cursor>,
}

/// Reads up to `limit` jobs of one list.
pub async fn read(store: &BoxedStore, label: &str, from: Cursor, limit: usize) -> Result<Chunk> {
    // The engine doesn't validate names.
    label::queue(store, label)?;
    let (engine, queue) = (store.engine(), label::to_stored(label));
    // The extra row shows whether the list goes on.
    let (rows, bytes) = (i64::try_from(limit + 1)?, i64::try_from(CHUNK_BYTES)?);
    let mut jobs = match from.list {
        List::CANCELLED if !engine.has_runs() => Vec::new(),
        List::Jobs(list) => {
            (engine.list_jobs_within(&queue, list, from.after, rows, bytes)).await?
        }
        List::NewestDead => (engine.list_newest_dead(&queue, !from.after[2], rows, bytes)).await?,
        List::Policy(list) => {
            (engine.list_policy_jobs(&queue, list, from.after, rows, bytes)).await?
        }
    };
    let has_more =
        jobs.len() > limit || jobs.iter().map(Job::page_bytes).sum::<usize>() >= CHUNK_BYTES;
    jobs.truncate(limit);
    for job in &mut jobs {
        label.clone_into(&mut job.queue);
    }
    Ok(Chunk {
        next: has_more.then(|| jobs.last().map_or(from, |last| from.past(last))),
        jobs,
    })
}
