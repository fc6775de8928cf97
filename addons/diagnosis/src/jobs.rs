//! Reading and describing jobs.

pub mod find;

use std::time::Duration;

use alkstore::{BoxedEngine, Job, JobCursor, JobPage, JobState, Queue, WaitFilter};

/// Maximum number of jobs in a list.
const MAX_JOBS: usize = 1000;

/// Size limit for each batch of jobs read from the database.
const PAGE_BYTES: usize = 1 << 20;

/// Explanation for a job that is not found.
pub const NOT_FOUND_HINT: &str = "it may have been cancelled or purged, completed jobs are deleted unless the queue's policy keeps them, and a requeued job is found \
     only by its first and latest ids";

/// One of a queue's job lists.
#[derive(Clone, Copy)]
pub enum List<'a> {
    State(JobState),
    Suspended(WaitFilter<'a>),
}

impl<'a> List<'a> {
    pub fn suspended(wait: Option<&'a str>, min_age: Option<Duration>) -> Self {
        let filter = WaitFilter::default();
        let filter = wait.map_or(filter, |name| filter.name(name));
        Self::Suspended(min_age.map_or(filter, |age| filter.min_age(age)))
    }

    /// Reads one size-limited batch.
    pub async fn batch(
        self,
        queue: &Queue<BoxedEngine>,
        after: Option<JobCursor>,
        limit: usize,
    ) -> alkstore::Result<JobPage> {
        match self {
            Self::State(state) => queue.jobs_within(state, after, limit, PAGE_BYTES).await,
            Self::Suspended(filter) => queue.suspended(filter, after, limit).await,
        }
    }
}

/// Reads up to `limit` jobs in size-limited batches. Each job passes through `keep`, which can skip it, or drop
/// large fields before the next batch is read.
pub async fn read(
    queue: &Queue<BoxedEngine>,
    list: List<'_>,
    after: Option<JobCursor>,
    limit: usize,
    keep: impl Fn(Job) -> Option<Job>,
) -> alkstore::Result<JobPage> {
    let mut page = JobPage::default();
    let limit = limit.min(MAX_JOBS);
    page.next = after;
    loop {
        let missing = limit - page.jobs.len();
        let batch = list.batch(queue, page.next, missing).await?;
        page.jobs.extend(batch.jobs.into_iter().filter_map(&keep));
        page.next = batch.next;
        if page.next.is_none() || page.jobs.len() >= limit {
            return Ok(page);
        }
    }
}

/// Returns the progress of a job as text.
pub fn progress(job: &Job) -> Option<String> {
    job.progress
        .as_deref()
        .map(|progress| String::from_utf8_lossy(progress).into_owned())
}

/// Returns the job's last error, adding an explanation if its lease expired.
pub fn last_error(job: &Job) -> Option<String> {
    const LEASE_EXPIRED: &str =
        "the lease expired: the worker crashed, hung, or could not reach the database";
    match &job.last_error {
        None if job.has_lapsed() => Some(LEASE_EXPIRED.to_owned()),
        Some(error) if error == alkstore::engine::MAX_ATTEMPTS_EXCEEDED => {
            Some(format!("{error}; {LEASE_EXPIRED}"))
        }
        error => error.clone(),
    }
}
