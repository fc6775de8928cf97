//! Outbox operations on [`Tx`].

use serde::Serialize;

use super::of_outbox;
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::name;
use crate::options::{EnqueueOpts, QueueOpts};
use crate::queue::current;
use crate::tx::{HasConnection, Tx};

/// # Low-level outbox operations
///
/// Most applications send messages through [`Outbox::typed`](crate::Outbox::typed).
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Enqueues a message as part of this transaction and returns its job id. The outbox's
    /// listeners are woken on commit. The message always gets the default outbox options, so a
    /// handle's `retry_for` doesn't apply.
    ///
    /// # Errors
    ///
    /// Same as [`Tx::enqueue_tx`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// tx.outbox_enqueue_tx("invoices", EnqueueOpts::default(), &"invoice 7").await?;
    /// # Ok(()) }
    /// ```
    pub async fn outbox_enqueue_tx<P>(
        &mut self,
        outbox: &str,
        opts: EnqueueOpts,
        payload: &P,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        name::check_shared(outbox)?;
        let queue = name::outbox_queue(outbox);
        self.insert(&queue, QueueOpts::outbox().settings()?, &opts, payload)
            .await
    }

    /// Like [`Outbox::get_job`](crate::Outbox::get_job), but reads within this transaction.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) or
    ///   [`Error::ReservedName`](crate::Error::ReservedName) if the name isn't allowed.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let id = tx.outbox_enqueue_tx("invoices", EnqueueOpts::default(), &"invoice 7").await?;
    /// assert!(tx.outbox_get_job_tx("invoices", id).await?.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn outbox_get_job_tx(&mut self, outbox: &str, id: i64) -> Result<Option<Job>> {
        name::check_shared(outbox)?;
        let queue = name::outbox_queue(outbox);
        let job = self.run(async |engine, scope| current::find(engine, scope, &queue, id).await);
        Ok(job.await?.map(|job| of_outbox(job, outbox)))
    }
}
