//! Operating a service: its jobs and dead letters, paused queues, and the state of everything that is
//! stored.

pub(crate) mod activity;
pub(crate) mod jobs;
mod lists;
pub(crate) mod requeue;
pub(crate) mod stats;

use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;
use crate::store::Store;

impl<E: Engine> Store<E> {
    /// Makes one round trip to the database, for a health check.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) with the reason why the database does not answer.
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// async fn health<E: Engine>(store: &Store<E>) -> Result<(), String> {
    ///     store.ping().await.map_err(|error| format!("{error:#}"))
    /// }
    /// ```
    pub async fn ping(&self) -> Result<()> {
        self.live()?.ping().await
    }
}

impl<E: Engine> Queue<E> {
    /// Pauses the queue in all processes: from the commit on, no job of it is claimed. Enqueues go on, and
    /// so do running jobs and sweeps. Returns `false` if it was paused already.
    ///
    /// A claim that began before the commit may still return jobs.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has paused the queue or has not.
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
        let engine = self.live()?;
        engine.pause_queue(self.shared_name(), true).await
    }

    /// Resumes a paused queue and wakes its workers. Returns `false` if it was not paused.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has resumed the queue or has not.
    pub async fn resume(&self) -> Result<bool> {
        let engine = self.live()?;
        engine.pause_queue(self.shared_name(), false).await
    }

    /// Returns `true` if the queue is paused.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// Nothing changes.
    pub async fn is_paused(&self) -> Result<bool> {
        let queue = [&**self.shared_name()];
        let counts = self.live()?.count_jobs(&queue, 0).await?;
        Ok(counts.first().is_some_and(|counts| counts.is_paused))
    }
}
