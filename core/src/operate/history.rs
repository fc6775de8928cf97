//! Deleting finished jobs and their keys before their retention ends.

use super::bulk::{Action, BulkOpts};
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::name;
use crate::queue::Queue;

/// # Deleting history
impl<E: Engine> Queue<E> {
    /// Deletes up to `limit` done and cancelled jobs that match `filter`, with their outputs, steps
    /// and signals. Returns their number.
    ///
    /// If more jobs match, it deletes those with the lowest ids. To find them, it passes the
    /// queue's whole history to `filter`, even if the limit is small.
    ///
    /// [`Queue::wait`] then finds nothing for them. Their unique keys stay reserved, so that a duplicate still
    /// doesn't run; see [`Queue::free_key`]. This method doesn't see jobs that are past their retention, and may
    /// leave child jobs' results behind. Call [`Queue::sweep_expired`] afterwards to delete both.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails or the engine doesn't
    /// support this. Jobs that were already deleted stay deleted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the jobs may have been deleted.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// let purged = mail.purge_history(|job| job.group.as_deref() == Some("tenant 7"), u64::MAX).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "erase", alias = "gdpr")]
    pub async fn purge_history(
        &self,
        filter: impl Fn(&Job) -> bool + Send,
        limit: u64,
    ) -> Result<u64> {
        let opts = BulkOpts {
            limit,
            is_history: true,
            ..BulkOpts::new(Action::Purge)
        };
        Ok(self.change_matching(opts, filter).await?.changed)
    }

    /// Deletes a key that [`unique_for`](crate::JobBuilder::unique_for) has reserved, so that the
    /// next job with this key runs. Returns `false` if the key isn't reserved, or belongs to a live
    /// job. If a dead workflow had reserved it, bulk restarts then skip that workflow.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if the key is invalid.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails or the engine doesn't support this.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the key may or may not have been deleted.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// mail.free_key("welcome ada@example.com").await?;
    /// # Ok(()) }
    /// ```
    pub async fn free_key(&self, key: &str) -> Result<bool> {
        name::check_local(key)?;
        self.engine_if_open()?
            .delete_reserved_key(self.shared_name(), key)
            .await
    }
}
