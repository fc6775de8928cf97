//! The outbox in a transaction.

use serde::Serialize;

use super::of_outbox;
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::name;
use crate::options::{EnqueueOpts, QueueOpts};
use crate::tx::{HasConnection, Tx};

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Enqueues a message and returns the id of its job. The commit wakes the outbox's receivers.
    ///
    /// # Errors
    ///
    /// As for [`Tx::enqueue_tx`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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

    /// Returns the job of a message, live, dead or kept as done, as this transaction sees it, with the outbox
    /// as its queue.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName); [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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
        let job = self.run(async |engine, scope| engine.find_job(scope, &queue, id).await);
        Ok(job.await?.map(|job| of_outbox(job, outbox)))
    }
}
