//! Queues in a transaction.

use serde::Serialize;
use tracing::Instrument as _;

use super::new_job;
use crate::engine::{
    Engine, Enqueue, Job, JobSettings, JobState, Outcome, Settlement, Topic, only,
};
use crate::error::Result;
use crate::options::{EnqueueOpts, QueueOpts};
use crate::queue::handle::JobHandle;
use crate::tx::{HasConnection, Tx};
use crate::{name, payload, telemetry};

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Enqueues a job with the default options of a queue and returns its id. The commit wakes the
    /// queue's receivers. For other options, see [`Queue::enqueue_tx`](crate::Queue::enqueue_tx).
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
        let payload = payload::encode(payload, self.store.payload_limit())?;
        let headers = self.store.job_headers(opts)?;
        let job = new_job(queue, &payload, opts, settings, &headers);
        self.wakes.add(Topic::queue(queue));
        let ids = self.run(async |engine, scope| engine.enqueue_jobs(scope, &[job]).await);
        only(ids.instrument(telemetry::send("enqueue", queue, 1)).await?)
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
        self.settle(job.settlement(Outcome::Done)).await
    }

    pub(crate) async fn settle(&mut self, end: Settlement<'_>) -> Result<bool> {
        if end.has_effects {
            // A next run of its key, or a job that has waited for its end, may follow.
            self.wakes.add(Topic::queue(end.claim.queue));
        }
        let landed = self.run(async |engine, scope| engine.settle_claims(scope, &[end]).await);
        let span = telemetry::settle(end.claim.queue, 1);
        only(landed.instrument(span).await?)
    }

    /// Deletes a live job with the commit, as [`Queue::cancel`](crate::Queue::cancel) does. Returns
    /// `false` if the queue has none with this id. A handler that is running is not interrupted at
    /// once, but its ack fails. The handler of a worker may cancel its own job, and then commits.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::Database`](crate::Error::Database), also if the engine cannot cancel in a transaction.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let was_live = tx.cancel_tx("reminders", 7).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_tx(&mut self, queue: &str, id: i64) -> Result<bool> {
        name::check_shared(queue)?;
        let mut holds = false;
        if let Some(own) = self.own.filter(|own| own.id == id) {
            let job = self.run(async |engine, scope| engine.find_job(scope, queue, id).await);
            holds = job
                .await?
                .is_some_and(|job| (job.state, job.claims) == (JobState::Processing, own.claims));
        }
        let cancelled =
            self.run(async |engine, scope| engine.cancel_job_in(scope, queue, id).await);
        let cancelled = cancelled.await?;
        if cancelled && holds {
            let proof = [Enqueue::new(
                name::OWN_CANCELS,
                b"null",
                QueueOpts::default().settings()?,
            )];
            let proof = self.run(async |engine, scope| engine.enqueue_jobs(scope, &proof).await);
            let proof = only(proof.await?)?;
            self.own.iter_mut().for_each(|own| own.cancel = Some(proof));
        }
        if cancelled {
            // A next run of its key, or a job that has waited for its end, may follow.
            self.wakes.add(Topic::queue(queue));
        }
        Ok(cancelled)
    }

    /// Deletes the live job of a unique key with the commit, and the run that would follow it.
    /// Returns `false` if the key has no live job. [`EnqueueOpts::unique_for`] keeps the key taken,
    /// as after every end of a job.
    ///
    /// # Errors
    ///
    /// As for [`Tx::cancel_tx`]; also [`Error::InvalidName`](crate::Error::InvalidName) for the key.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>) -> Result<()> {
    /// let was_live = tx.cancel_unique_tx("reminders", "booking 7").await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_unique_tx(&mut self, queue: &str, key: &str) -> Result<bool> {
        name::check_shared(queue)?;
        name::check_local(key)?;
        let (mut cancelled, mut last) = (false, None);
        // The end of a job, here or in another transaction, gives the key to its next run.
        loop {
            let found = self.run(async |engine, scope| engine.find_unique(scope, queue, key).await);
            let Some(id) = found.await?.filter(|id| Some(*id) != last) else {
                return Ok(cancelled);
            };
            cancelled |= self.cancel_tx(queue, id).await?;
            last = Some(id);
        }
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
