//! The public interface to a [bulk](super::bulk) cancel.

use std::collections::HashSet;
use std::fmt;

use serde::Serialize;

use super::bulk::{Action, Bulk, BulkOpts, CancelCursor, Choice, Spared};
use crate::engine::{Engine, Job, JobState};
use crate::error::Result;
use crate::queue::Queue;

/// The progress or result of a [`BulkCancel`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CancelCounts {
    /// Jobs that were cancelled, or would be in a dry run.
    pub cancelled: u64,
    /// Matching jobs that are left because they were locked or kept changing. Run the cancel again
    /// to get them. This includes sagas that are [in doubt](crate::SagaState::InDoubt), which no cancel deletes.
    pub skipped: u64,
    /// The matching compensations and sagas in doubt, by id. Progress reports leave this empty. If you
    /// [resume](BulkCancel::resume), each call lists only the jobs that it has seen, and a job can be in several lists.
    pub spared: Vec<Spared>,
    /// Where to continue, if the call stopped at [`BulkCancel::max_batches`].
    #[serde(skip)]
    pub next: Option<CancelCursor>,
}

/// A prepared bulk cancel. See [`Queue::cancel_where`].
#[must_use = "call `run` or `dry_run`"]
pub struct BulkCancel<'a, E> {
    queue: &'a Queue<E>,
    filter: Box<dyn FnMut(&Job) -> bool + Send + 'a>,
    on_progress: Box<dyn FnMut(CancelCounts) + Send + 'a>,
    opts: BulkOpts,
}

impl<E> fmt::Debug for BulkCancel<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BulkCancel")
            .field("state", &self.opts.state)
            .field("limit", &self.opts.limit)
            .finish_non_exhaustive()
    }
}

/// # Cancelling in bulk
impl<E: Engine> Queue<E> {
    /// Prepares to cancel all live jobs that match `filter`.
    ///
    /// Each job is deleted as by [`Queue::cancel_running`], so **workflows don't run their clean-up
    /// code**, although their stored compensations do run. Compensations themselves, and sagas that are
    /// in doubt, are [spared](CancelCounts::spared).
    ///
    /// Jobs that are enqueued after the cancel starts are left alone, and so is a unique
    /// job's rerun.
    ///
    /// Workers keep claiming meanwhile, and a job that keeps changing state can be missed.
    /// [Pause](Queue::pause) the queue first to prevent that.
    ///
    /// To cancel only jobs that never started, check `job.claims == 0 && job.run_id.is_none()`.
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
    ///
    /// # When the filter is called
    ///
    /// The filter sees waiting jobs first, then pending ones, and then running ones.
    ///
    /// - If it declines a job, it isn't asked about that job again, even if the job changes. The call
    ///   remembers these ids, which takes about 30 bytes each.
    /// - If it accepts a job that turns out to be locked, claimed, replaced or spared, it is asked again. It
    ///   must then accept the job again, or the job is neither cancelled nor counted as skipped.
    ///
    /// So a filter can remember payloads to find duplicates, unless you use [`resume`](BulkCancel::resume).
    /// That only works for originals that haven't started. The filter never sees a finished original, and it
    /// sees a running one after its pending copy. Require `job.claims == 0`, or it would cancel the running job.
    pub fn cancel_where<'a>(
        &'a self,
        filter: impl FnMut(&Job) -> bool + Send + 'a,
    ) -> BulkCancel<'a, E> {
        BulkCancel {
            queue: self,
            filter: Box::new(filter),
            on_progress: Box::new(drop),
            opts: BulkOpts::new(Action::Cancel),
        }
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
        self.opts.state = Some(state);
        self
    }

    /// Stops after this many jobs.
    pub fn limit(mut self, limit: u64) -> Self {
        self.opts.limit = limit;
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
        self.opts.max_pages = batches.max(1);
        self
    }

    /// Continues from the [`CancelCounts::next`] of an earlier call, if any. Use the same filter
    /// and options. The counts include the earlier calls.
    ///
    /// **With `resume`, the filter must decide from the job alone.** A cursor doesn't record which
    /// jobs were declined, so a later call asks about them again. A filter that remembers what it has
    /// seen would then cancel too many. Instead, collect the ids in a dry run, and filter by those.
    pub fn resume(mut self, cursor: Option<CancelCursor>) -> Self {
        self.opts.resume = cursor;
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
        self.opts.is_dry_run = true;
        self.run().await
    }

    /// Cancels the matching jobs, in one transaction per batch.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the [state](Self::state) isn't
    ///   that of a live job or needs a paused queue, or if a dry run and a real one share a cursor.
    /// - [`Error::Database`](crate::Error::Database) if a database call fails or the engine doesn't
    ///   support bulk cancels. Earlier batches stay cancelled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been cancelled.
    pub async fn run(mut self) -> Result<CancelCounts> {
        let counts = |bulk: &Bulk<'_, E>, spared, next| CancelCounts {
            cancelled: bulk.totals.changed,
            skipped: bulk.missed(),
            spared,
            next,
        };
        // A job can be listed twice: in a later pass, or after it has changed state. A filter that looks
        // for duplicates would then mistake the job for its own copy.
        let mut decided = HashSet::new();
        let mut choose = |job: &Job| {
            if decided.contains(&job.id) {
                return Choice::Ignore;
            }
            let is_selected = (self.filter)(job);
            if !is_selected || self.opts.is_dry_run {
                decided.insert(job.id);
            }
            is_selected.into()
        };
        let mut bulk = Bulk::start(self.queue, self.opts).await?;
        while let Some(page) = bulk.next_page().await? {
            bulk.apply(page, &mut choose).await?;
            (self.on_progress)(counts(&bulk, Vec::new(), None));
        }
        Ok(counts(&bulk, bulk.spared(), bulk.next()))
    }
}
