//! Queue operations on [`Tx`].

use std::iter::once;

use serde::Serialize;
use tracing::Instrument as _;

use super::request::{Request, Sent};
use crate::engine::{Engine, Job, JobSettings, Outcome, Results, Settlement, Topic, only};
use crate::error::Result;
use crate::options::{EnqueueOpts, QueueOpts};
use crate::queue::handle::JobHandle;
use crate::tx::{HasConnection, Tx};
use crate::{name, telemetry};

/// # Low-level queue operations
///
/// Most applications use [`JobBuilder::send_tx`](crate::JobBuilder::send_tx) and
/// [`Worker::handle_tx`](crate::worker::Worker::handle_tx).
impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Low-level form of [`JobBuilder::send_tx`](crate::JobBuilder::send_tx) that ignores the queue's options.
    ///
    /// Enqueues a job as part of this transaction and returns its id. The queue's listeners are
    /// woken on commit. The job always gets the default [`QueueOpts`], so most applications should
    /// use `send_tx`, which applies the handle's options.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) or
    ///   [`Error::ReservedName`](crate::Error::ReservedName) if the name isn't allowed.
    /// - [`Error::Codec`](crate::Error::Codec) if the payload can't be encoded.
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `max_attempts` is below 1.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let id = tx.enqueue_tx("mail", EnqueueOpts::default(), &"welcome").await?;
    /// # Ok(()) }
    /// ```
    pub async fn enqueue_tx<P>(
        &mut self,
        queue: &str,
        opts: EnqueueOpts,
        payload: &P,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        name::check_shared(queue)?;
        self.insert(queue, QueueOpts::default().settings()?, &opts, payload)
            .await
    }

    pub(crate) async fn insert<P>(
        &mut self,
        queue: &str,
        settings: JobSettings,
        opts: &EnqueueOpts,
        payload: &P,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
    {
        opts.check()?;
        let jobs = Request::of(queue, settings, opts).prepare(&self.store, once(payload))?;
        Sent::of(jobs.send_tx(self).await?)
    }

    /// Acks a job in this transaction, so that the job's writes and the ack commit together.
    ///
    /// Returns `false` if the claim no longer holds the job, for example because the lease has expired.
    /// [`Tx::commit`] then rolls back and fails, because another worker may run the job. Rolling back
    /// a [savepoint](Tx::savepoint) around the call undoes that too. A [joined](crate::Store::join_tx)
    /// transaction is yours to roll back.
    ///
    /// # Errors
    ///
    /// Same as [`JobHandle::ack`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, job: JobHandle<E>) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// // The job's business writes go here.
    /// if tx.ack_tx(&job).await? { tx.commit().await } else { tx.rollback().await }
    /// # }
    /// ```
    pub async fn ack_tx(&mut self, job: &JobHandle<E>) -> Result<bool> {
        self.store.check_same_database("job", &job.store)?;
        let is_held = only(self.settle(&[job.settlement(Outcome::Done)?]).await?)?;
        Ok(self.commit_only_if(is_held, "`ack_tx` returned `false`: the claim was lost"))
    }

    /// Records the outcomes of claims, which must all be from the same queue.
    pub(crate) async fn settle(&mut self, settlements: &[Settlement<'_>]) -> Result<Results<bool>> {
        let queue = settlements
            .first()
            .map_or("", |settlement| settlement.claim.queue);
        if settlements.iter().any(|settlement| settlement.has_effects) {
            // Finishing a job may enqueue a rerun, or unblock a job that was waiting for it.
            self.wakes.add(Topic::queue(queue));
        }
        let applied =
            self.run(async |engine, scope| engine.settle_claims(scope, settlements).await);
        applied
            .instrument(telemetry::settle(queue, settlements.len()))
            .await
    }

    /// Like [`Queue::get_job`](crate::Queue::get_job), but reads within this transaction.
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
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, id: i64) -> Result<()> {
    /// let job = tx.get_job_tx("mail", id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn get_job_tx(&mut self, queue: &str, id: i64) -> Result<Option<Job>> {
        name::check_shared(queue)?;
        self.run(async |engine, scope| super::current::find(engine, scope, queue, id).await)
            .await
    }
}
