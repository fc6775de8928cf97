//! Cancelling many jobs in short transactions.
//!
//! We page through the queue's lists and delete each page's matches. Workers keep moving jobs
//! between those lists, so the lists are read in the order in which a job passes through them, and
//! the pass is repeated to catch jobs that moved backwards or were locked.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::engine::operate::repair::lacks_repairs;
use crate::engine::{Engine, Job, JobState};
use crate::error::{Error, Result};
use crate::queue::Queue;

/// Jobs per transaction. On SQLite, other writers wait for at most one such batch.
const PAGE: usize = 500;
/// A page ends early once it reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// Bounds the work if a long transaction keeps a job locked.
const MAX_PASSES: usize = 4;
/// Long enough for a claim or an ack to release its row locks.
const WAIT_FOR_LOCKS: Duration = Duration::from_millis(100);

/// Waiting jobs come first, so that cancelling a group's head or a fan-in's members doesn't start
/// the jobs behind them.
const LIVE_STATES: [JobState; 3] = [JobState::Waiting, JobState::Pending, JobState::Processing];

/// The progress or result of a [`BulkCancel`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CancelCounts {
    /// Jobs that were cancelled, or would be in a dry run.
    pub cancelled: u64,
    /// Matching jobs that are left because they were locked or kept changing. Run the cancel again
    /// to get them.
    pub skipped: u64,
}

/// A prepared bulk cancel. See [`Queue::cancel_where`].
#[must_use = "call `run` or `dry_run`"]
pub struct BulkCancel<'a, E> {
    queue: &'a Queue<E>,
    filter: Box<dyn FnMut(&Job) -> bool + Send + 'a>,
    on_progress: Box<dyn FnMut(CancelCounts) + Send + 'a>,
    state: Option<JobState>,
    limit: u64,
    counts: CancelCounts,
}

#[derive(Clone, Copy)]
enum Action {
    Count,
    Delete,
}

impl<E> fmt::Debug for BulkCancel<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BulkCancel")
            .field("state", &self.state)
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

impl<E: Engine> Queue<E> {
    /// Prepares to cancel all live jobs that match `filter`, which may see a job more than once.
    ///
    /// Each job is deleted as by [`Queue::cancel_running`], so **workflows don't run their
    /// clean-up**. Jobs that are enqueued after the cancel starts are left alone, and so is a unique
    /// job's rerun. A replaced job isn't new, so it is cancelled if it still matches.
    ///
    /// Workers keep claiming meanwhile, and a job that keeps changing state can be missed.
    /// [Pause](Queue::pause) the queue first to prevent that.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// let of_tenant = |job: &Job| job.group.as_deref() == Some("tenant 7");
    /// let total = mail.cancel_where(of_tenant).dry_run().await?.cancelled;
    /// mail.cancel_where(of_tenant)
    ///     .on_progress(|counts| println!("{} of {total}", counts.cancelled))
    ///     .run()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn cancel_where<'a>(
        &'a self,
        filter: impl FnMut(&Job) -> bool + Send + 'a,
    ) -> BulkCancel<'a, E> {
        BulkCancel {
            queue: self,
            filter: Box::new(filter),
            on_progress: Box::new(drop),
            state: None,
            limit: u64::MAX,
            counts: CancelCounts::default(),
        }
    }
}

impl<'a, E: Engine> BulkCancel<'a, E> {
    /// Only examines jobs in this state: waiting, pending or processing.
    pub fn state(mut self, state: JobState) -> Self {
        self.state = Some(state);
        self
    }

    /// Stops after this many jobs.
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = limit;
        self
    }

    /// Calls `report` with the totals so far, after each batch of up to 500 examined jobs.
    pub fn on_progress(mut self, report: impl FnMut(CancelCounts) + Send + 'a) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    /// Counts the matching jobs and changes nothing. The count is approximate while workers are
    /// running the queue.
    ///
    /// # Errors
    ///
    /// Same as [`BulkCancel::run`].
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    pub async fn dry_run(mut self) -> Result<CancelCounts> {
        let last_id = self.start().await?;
        self.pass(last_id, Action::Count).await?;
        Ok(self.counts)
    }

    /// Cancels the matching jobs, in one transaction per batch.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if the state isn't that of a live job.
    /// - [`Error::Database`] if a database call fails or the engine doesn't support bulk cancels.
    ///   Earlier batches stay cancelled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been cancelled.
    pub async fn run(mut self) -> Result<CancelCounts> {
        let last_id = self.start().await?;
        for pass in 1..=MAX_PASSES {
            if std::mem::take(&mut self.counts.skipped) > 0 {
                tokio::time::sleep(WAIT_FOR_LOCKS).await;
            }
            let before = self.counts;
            self.pass(last_id, Action::Delete).await?;
            // A first pass that finds nothing proves little: the only match may have been retried
            // just after we read the pending jobs.
            if self.counts == before && pass > 1 {
                break;
            }
        }
        Ok(self.counts)
    }

    /// Validates the request, and returns the highest job id so far.
    async fn start(&mut self) -> Result<i64> {
        if let Some(state) = self.state.filter(|state| !LIVE_STATES.contains(state)) {
            return Err(Error::InvalidArgument {
                argument: "state",
                value: state.to_string(),
                reason: "only waiting, pending and processing jobs can be cancelled".into(),
            });
        }
        let engine = self.queue.engine_if_open()?;
        if !engine.has_repairs() {
            return Err(lacks_repairs());
        }
        Ok(engine.last_ids().await?.job)
    }

    async fn pass(&mut self, last_id: i64, action: Action) -> Result<()> {
        let queue = self.queue;
        for state in LIVE_STATES {
            if self.state.is_some_and(|wanted| wanted != state) {
                continue;
            }
            let mut after = None;
            while self.counts.cancelled < self.limit {
                let page = queue.jobs_within(state, after, PAGE, PAGE_BYTES).await?;
                let mut matches = page.jobs;
                matches.retain(|job| job.id <= last_id && (self.filter)(job));
                self.apply(action, &matches).await?;
                (self.on_progress)(self.counts);
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Takes jobs up to the limit. Skipped jobs don't count, so a locked job can't hide later ones.
    async fn apply(&mut self, action: Action, mut jobs: &[Job]) -> Result<()> {
        while !jobs.is_empty() && self.counts.cancelled < self.limit {
            let left = usize::try_from(self.limit - self.counts.cancelled).unwrap_or(usize::MAX);
            let (batch, rest) = jobs.split_at(left.min(jobs.len()));
            let cancelled = match action {
                Action::Count => batch.len(),
                Action::Delete => self.queue.cancel_unchanged(batch).await?,
            };
            self.counts.cancelled += cancelled as u64;
            self.counts.skipped += (batch.len() - cancelled) as u64;
            jobs = rest;
        }
        Ok(())
    }
}
