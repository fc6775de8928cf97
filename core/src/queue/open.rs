//! Getting a handle to a queue.

use super::Queue;
use crate::engine::MaybeEngine;
use crate::error::Result;
use crate::name;
use crate::options::QueueOpts;
use crate::store::Store;

/// # Queues
impl<E: MaybeEngine> Store<E> {
    /// Returns a handle to a queue whose name is only known at run time. Otherwise, declare a
    /// [`QueueDef`](crate::QueueDef), which has better defaults.
    ///
    /// Queues don't need to be created, so this doesn't access the database.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) or
    ///   [`Error::ReservedName`](crate::Error::ReservedName) if the name isn't allowed.
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the lease or `max_attempts`
    ///   is less than 1, if a backoff or retention setting is negative, or if `retry_for` is combined
    ///   with a backoff of zero.
    ///
    /// ```
    /// # use alkstore::{Engine, QueueOpts, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let receipts = store.queue("receipts", QueueOpts::default())?.typed::<u64>();
    /// receipts.job(&7).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn queue(&self, name: &str, opts: QueueOpts) -> Result<Queue<E>> {
        name::check_shared(name)?;
        Ok(Queue::new(self.clone(), name, opts.settings()?))
    }
}
