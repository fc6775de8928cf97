//! Finding out what workflows are waiting for.

use std::collections::HashMap;
use std::time::Duration;

use super::jobs::{JobCursor, JobPage, MAX_PAGE};
use super::lists::number;
use crate::engine::{EXPORT_PAGE_BYTES, Engine, Job, Step, SuspendedPage, UnexpectedSignal};
use crate::error::Result;
use crate::name;
use crate::queue::Queue;
use crate::store::Store;

/// Selects workflows for [`Queue::suspended`]. The default selects all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct WaitFilter<'a> {
    name: Option<&'a str>,
    min_age: Option<Duration>,
}

impl<'a> WaitFilter<'a> {
    /// Selects the signal, sleep, join or retried step with this name.
    pub fn name(mut self, name: &'a str) -> Self {
        self.name = Some(name);
        self
    }

    /// Selects waits that have lasted at least this long, rounded down to seconds.
    pub fn min_age(mut self, age: Duration) -> Self {
        self.min_age = Some(age);
        self
    }
}

/// # Listing suspended workflows
impl<E: Engine> Queue<E> {
    /// Lists suspended workflows, longest wait first. Pages work as in [`Queue::jobs`], and end
    /// early at about 4 MiB.
    ///
    /// A workflow whose wait is over stays in the list until a worker claims it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if the filter's name is invalid.
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `after` is from another list.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails or the engine
    ///   doesn't support this list.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Queue, Result, WaitFilter};
    /// # async fn example<E: Engine>(checkouts: Queue<E>) -> Result<()> {
    /// let overdue = WaitFilter::default().name("paid").min_age(HOUR);
    /// for job in checkouts.suspended(overdue, None, 100).await?.jobs {
    ///     println!("no payment yet for {:?}", job.unique_key);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn suspended(
        &self,
        filter: WaitFilter<'_>,
        after: Option<JobCursor>,
        limit: usize,
    ) -> Result<JobPage> {
        filter.name.map(name::check_local).transpose()?;
        let request = SuspendedPage {
            queue: self.shared_name(),
            name: filter.name,
            min_age_s: filter.min_age.map(seconds),
            after: after.map_or(Ok((i64::MIN, i64::MIN)), JobCursor::as_suspension)?,
            limit: number(limit.min(MAX_PAGE)),
            bytes: EXPORT_PAGE_BYTES,
        };
        let mut page = JobPage {
            jobs: Vec::new(),
            next: after,
        };
        for (job, suspended_at) in self.engine_if_open()?.list_suspended(request).await? {
            page.next = Some(JobCursor::suspension(suspended_at, job.run_or_own_id()));
            page.jobs.push(self.named(job));
        }
        let bytes = page.jobs.iter().map(Job::page_bytes).sum();
        if number(page.jobs.len()) < request.limit && number(bytes) < request.bytes {
            page.next = None;
        }
        Ok(page)
    }
}

/// # Inspecting suspended workflows
impl<E: Engine> Store<E> {
    /// Returns the step that each job is suspended at, or `None` for a job that isn't suspended. Only a
    /// [retry](crate::StepKind::Retry) comes with its value. This takes at most one query.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, JobPage, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, page: JobPage) -> Result<()> {
    /// for wait in store.waits(&page.jobs).await?.into_iter().flatten() {
    ///     println!("workflow {} is waiting for {}", wait.run_id, wait.name);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn waits(&self, jobs: &[Job]) -> Result<Vec<Option<Step>>> {
        let engine = self.engine_if_open()?;
        let run_ids: Vec<_> = jobs.iter().filter_map(|job| job.run_id).collect();
        if run_ids.is_empty() {
            return Ok(vec![None; jobs.len()]);
        }
        let waits = engine.find_waits(&run_ids).await?.into_iter();
        let waits: HashMap<_, _> = waits.map(|wait| (wait.run_id, wait)).collect();
        let wait_of = |job: &Job| {
            let wait = waits.get(&job.run_id?)?;
            wait.suspends(job).then(|| wait.clone())
        };
        Ok(jobs.iter().map(wait_of).collect())
    }

    /// Finds workflows that are waiting for one signal, but have held another for at least
    /// `min_age`. That often means that a sender misspelled the name.
    ///
    /// Returns one entry per workflow, for up to `limit` workflows and never more than 1000. The
    /// query may examine every unconsumed signal in the database.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for signal in store.unexpected_signals(HOUR, 10).await? {
    ///     println!("job {} needs {}, but got {}", signal.job, signal.awaited, signal.name);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn unexpected_signals(
        &self,
        min_age: Duration,
        limit: usize,
    ) -> Result<Vec<UnexpectedSignal>> {
        self.engine_if_open()?
            .list_unexpected_signals(seconds(min_age), number(limit.min(MAX_PAGE)))
            .await
    }
}

fn seconds(age: Duration) -> i64 {
    i64::try_from(age.as_secs()).unwrap_or(i64::MAX)
}
