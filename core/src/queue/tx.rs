//! Queues in a transaction.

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

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Enqueues a job with the default options of a queue and returns its id. The commit wakes the
    /// queue's receivers. This is the contract's call, which knows no handle's options: services use
    /// [`JobBuilder::send_tx`](crate::JobBuilder::send_tx).
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName); [`Error::Codec`](crate::Error::Codec);
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for `max_attempts` below 1; [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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

    /// Acks a claim in this transaction, so that the job's effects and its ack commit together.
    /// Returns `false` if the claim has lapsed; another worker may run the job, so roll back.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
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
        only(self.settle(&[job.settlement(Outcome::Done)]).await?)
    }

    /// Ends claims of one queue.
    pub(crate) async fn settle(&mut self, ends: &[Settlement<'_>]) -> Result<Results<bool>> {
        let queue = ends.first().map_or("", |end| end.claim.queue);
        if ends.iter().any(|end| end.has_effects) {
            // A next run of a key, or a job that has waited for an end, may follow.
            self.wakes.add(Topic::queue(queue));
        }
        let landed = self.run(async |engine, scope| engine.settle_claims(scope, ends).await);
        landed
            .instrument(telemetry::settle(queue, ends.len()))
            .await
    }

    /// Returns a job, live, dead or kept as done, as this transaction sees it.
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
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, id: i64) -> Result<()> {
    /// let job = tx.get_job_tx("mail", id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn get_job_tx(&mut self, queue: &str, id: i64) -> Result<Option<Job>> {
        name::check_shared(queue)?;
        self.run(async |engine, scope| engine.find_job(scope, queue, id).await)
            .await
    }
}
