//! Inspection and administration: statistics, listings, dead jobs and pausing.
//!
//! Operators use these calls when a database is already overloaded, so counts are capped and lists
//! are paginated. See `docs/decisions/operating.md`.

pub(crate) mod activity;
pub(crate) mod bulk;
pub(crate) mod cancel;
pub(crate) mod dead_saga;
mod history;
pub(crate) mod jobs;
mod lists;
pub(crate) mod requeue;
pub(crate) mod restart;
pub(crate) mod stats;
pub(crate) mod waits;

use crate::engine::{Engine, RunNowOutcome};
use crate::error::Result;
use crate::queue::Queue;
use crate::store::Store;

/// # Health checks
impl<E: Engine> Store<E> {
    /// Makes one round trip to the database, for a health check.
    ///
    /// On Postgres, this waits for a pooled connection, so it can time out while transactions fill
    /// the pool. If the process runs a worker, use [`Health`](crate::worker::Health) instead.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database can't be reached.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// async fn health<E: Engine>(store: &Store<E>) -> Result<(), String> {
    ///     store.ping().await.map_err(|error| format!("{error:#}"))
    /// }
    /// ```
    pub async fn ping(&self) -> Result<()> {
        self.engine_if_open()?.ping().await
    }
}

/// # Running a job early, and pausing the queue
impl<E: Engine> Queue<E> {
    /// Ends a job's delay or backoff, or a workflow's sleep, early. `id` may be the id that the job
    /// had before it was requeued.
    ///
    /// Pauses, limits and group order still apply, and a follow-up still waits for its members.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails or the engine doesn't
    /// support this operation.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the delay may or may not have been ended. Look at the job before
    /// you call again, because a second call could end the workflow's next sleep.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result, RunNowOutcome};
    /// # async fn example<E: Engine>(mail: Queue<E>, id: i64) -> Result<()> {
    /// if mail.run_now(id).await? == RunNowOutcome::NotFound {
    ///     println!("the job has already finished");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn run_now(&self, id: i64) -> Result<RunNowOutcome> {
        let engine = self.engine_if_open()?;
        engine.run_job_now(self.shared_name(), id).await
    }

    /// Pauses the queue, so that no process claims its jobs. Returns `false` if it was already
    /// paused.
    ///
    /// Enqueues, running jobs and sweeps are unaffected. A claim that started before the pause
    /// committed may still return jobs.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the queue may or may not have been paused.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// mail.pause().await?;
    /// assert!(mail.is_paused().await?);
    /// mail.resume().await?;
    /// # Ok(()) }
    /// ```
    pub async fn pause(&self) -> Result<bool> {
        let engine = self.engine_if_open()?;
        engine.pause_queue(self.shared_name(), true).await
    }

    /// Resumes a paused queue and wakes its workers. Returns `false` if it was not paused.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the queue may or may not have been resumed.
    pub async fn resume(&self) -> Result<bool> {
        let engine = self.engine_if_open()?;
        engine.pause_queue(self.shared_name(), false).await
    }

    /// Returns `true` if the queue is paused.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    pub async fn is_paused(&self) -> Result<bool> {
        let queue = [&**self.shared_name()];
        let counts = self.engine_if_open()?.count_jobs(&queue, 0).await?;
        Ok(counts.first().is_some_and(|counts| counts.is_paused))
    }
}
