//! Cancelling many jobs in short transactions.
//!
//! We page through the queue's lists and delete each page's matches.

mod cursor;

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::engine::operate::repair::lacks_repairs;
use crate::engine::{Engine, Job, JobState};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::runtime::yield_between_chunks;
use crate::saga::rules::{Deletion, OnDeletion};
pub use cursor::CancelCursor;
use cursor::LIVE_STATES;

/// Jobs per transaction. On SQLite, other writers wait for at most one such batch.
const PAGE: usize = 500;
/// A page ends early once it reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// Long enough for a claim or an ack to release its row locks.
const WAIT_FOR_LOCKS: Duration = Duration::from_millis(100);

/// The progress or result of a [`BulkCancel`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CancelCounts {
    /// Jobs that were cancelled, or would be in a dry run.
    pub cancelled: u64,
    /// Matching jobs that are left because they were locked or kept changing. Run the cancel again
    /// to get them. This includes sagas that are [in doubt](crate::SagaState::InDoubt), which no cancel deletes.
    pub skipped: u64,
    /// Where to continue, if the call stopped at [`BulkCancel::max_batches`].
    #[serde(skip)]
    pub next: Option<CancelCursor>,
}

impl CancelCounts {
    fn at(cursor: &CancelCursor) -> Self {
        Self {
            cancelled: cursor.cancelled,
            skipped: cursor.skipped,
            next: None,
        }
    }
}

/// A prepared bulk cancel. See [`Queue::cancel_where`].
#[must_use = "call `run` or `dry_run`"]
pub struct BulkCancel<'a, E> {
    queue: &'a Queue<E>,
    filter: Box<dyn FnMut(&Job) -> bool + Send + 'a>,
    on_progress: Box<dyn FnMut(CancelCounts) + Send + 'a>,
    state: Option<JobState>,
    limit: u64,
    max_batches: u64,
    resume: Option<CancelCursor>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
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
    /// Each job is deleted as by [`Queue::cancel_running`], so **workflows don't run their clean-up
    /// code**, although their stored compensations do run. Compensations themselves are
    /// never cancelled in bulk.
    ///
    /// Jobs that are enqueued after the cancel starts are left alone, and so is a unique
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
            max_batches: u64::MAX,
            resume: None,
        }
    }

    /// Whether claims would replace cancelled jobs in this state with the jobs behind them.
    async fn refills(&self, state: JobState) -> Result<bool> {
        let may_refill = match state {
            JobState::Processing => true,
            JobState::Pending => !self.jobs(JobState::Waiting, None, 1).await?.jobs.is_empty(),
            _ => false,
        };
        Ok(may_refill && !self.is_paused().await?)
    }
}

impl<'a, E: Engine> BulkCancel<'a, E> {
    /// Only examines jobs in this state: waiting, pending or processing. Pending jobs include
    /// suspended workflows and jobs that are waiting for a retry.
    ///
    /// Cancelling a job lets the next one take its slot or its place in a group, where it would be
    /// cancelled too. So the queue must be [paused](Queue::pause) to cancel only processing jobs, or
    /// only pending jobs while others are waiting.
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

    /// Returns after this many batches, but at least one. Use this to spread the work over several
    /// HTTP requests, for example.
    pub fn max_batches(mut self, batches: u64) -> Self {
        self.max_batches = batches.max(1);
        self
    }

    /// Continues from the [`CancelCounts::next`] of an earlier call, if any. Use the same filter
    /// and options. The counts include the earlier calls.
    pub fn resume(mut self, cursor: Option<CancelCursor>) -> Self {
        self.resume = cursor;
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
    pub async fn dry_run(self) -> Result<CancelCounts> {
        self.scan(Action::Count).await
    }

    /// Cancels the matching jobs, in one transaction per batch.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if the [state](Self::state) isn't that of a live job or needs
    ///   a paused queue, or if a dry run and a real one share a cursor.
    /// - [`Error::Database`] if a database call fails or the engine doesn't support bulk cancels.
    ///   Earlier batches stay cancelled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been cancelled.
    pub async fn run(self) -> Result<CancelCounts> {
        self.scan(Action::Delete).await
    }

    async fn scan(mut self, action: Action) -> Result<CancelCounts> {
        let mut cursor = self.start(action).await?;
        let mut batches = 0;
        while cursor.cancelled < self.limit {
            match cursor.state() {
                Some(state) if self.state.is_some_and(|wanted| wanted != state) => {
                    cursor.advance(None)
                }
                Some(_) if batches == self.max_batches => {
                    return Ok(CancelCounts {
                        next: Some(cursor),
                        ..CancelCounts::at(&cursor)
                    });
                }
                Some(state) => {
                    yield_between_chunks().await;
                    self.batch(action, state, &mut cursor).await?;
                    batches += 1;
                    (self.on_progress)(CancelCounts::at(&cursor));
                }
                None if action == Action::Delete && cursor.needs_another_pass() => {
                    if cursor.skipped > 0 {
                        tokio::time::sleep(WAIT_FOR_LOCKS).await;
                    }
                    cursor.start_pass();
                }
                None => return Ok(CancelCounts::at(&cursor)),
            }
        }
        // The limit was reached, so no skipped job is left to cancel.
        cursor.skipped = 0;
        Ok(CancelCounts::at(&cursor))
    }

    /// Validates the request, and returns the position to start from.
    async fn start(&mut self, action: Action) -> Result<CancelCursor> {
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
        let is_dry_run = action == Action::Count;
        if let Some(state) = self.state.filter(|_| !is_dry_run)
            && self.queue.refills(state).await?
        {
            return Err(Error::InvalidArgument {
                argument: "state",
                value: state.to_string(),
                reason: "pause the queue first, or the jobs that move up into this state would be cancelled too".into(),
            });
        }
        match self.resume {
            Some(cursor) if cursor.is_dry_run != is_dry_run => Err(Error::InvalidArgument {
                argument: "cursor",
                value: cursor.to_string(),
                reason: "a dry run and a real cancel can't share a cursor".into(),
            }),
            Some(cursor) => Ok(cursor),
            None => Ok(CancelCursor::new(engine.last_ids().await?.job, is_dry_run)),
        }
    }

    async fn batch(
        &mut self,
        action: Action,
        state: JobState,
        cursor: &mut CancelCursor,
    ) -> Result<()> {
        let queue = self.queue;
        let page = queue
            .jobs_within(state, cursor.after, PAGE, PAGE_BYTES)
            .await?;
        cursor.advance(page.next);
        let mut jobs = page.jobs.into_iter();
        // Skipped jobs don't use up the limit, so that a locked job can't hide later ones.
        while jobs.len() > 0 && cursor.cancelled < self.limit {
            let left = usize::try_from(self.limit - cursor.cancelled).unwrap_or(usize::MAX);
            let matches: Vec<_> = jobs
                .by_ref()
                .filter(|job| {
                    job.id <= cursor.last_id && job.compensates().is_none() && (self.filter)(job)
                })
                .take(left)
                .collect();
            let cancelled = match action {
                Action::Count => matches.iter().filter(|job| !is_in_doubt(job)).count(),
                Action::Delete => queue.cancel_unchanged(&matches).await?,
            };
            let skipped = matches.len() - cancelled;
            cursor.cancelled += cancelled as u64;
            cursor.skipped = cursor.skipped.saturating_add(skipped as u64);
        }
        Ok(())
    }
}

fn is_in_doubt(job: &Job) -> bool {
    job.phase().on_deletion(Deletion::Cancel) == OnDeletion::Keep
}
