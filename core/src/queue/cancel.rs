//! Cancelling jobs, by id or by key.

use std::pin::pin;

use super::Queue;
use crate::engine::{Engine, Enqueue, Job, JobState, Scope, Topic, only};
use crate::error::Result;
use crate::name;
use crate::options::QueueOpts;
use crate::seam::Write;
use crate::store::cancels::Cancel;
use crate::tx::{HasConnection, Tx};

impl<E: Engine> Queue<E> {
    /// Deletes a live job, claimed or not. Returns `false` if there is none with this id. A worker
    /// that holds the job is not interrupted; the operations of its handle return `false`.
    ///
    /// If one of this store's workers has prefetched the job, it won't start the job after this
    /// call returns. Other workers can still start it for up to about half a second.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has cancelled the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(queue: Queue<E>, id: i64) -> Result<()> {
    /// let was_live = queue.cancel(id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel(&self, id: i64) -> Result<bool> {
        let call = pin!(self.store.live()?.cancel_job(&self.name, id));
        let result = self.store.at_point(Write::Cancel, call).await;
        // Even a cancel that failed may have committed.
        let cancels = self.store.cancels();
        cancels.announce(&self.name, &[id], Cancel::IfNotStarted);
        result
    }

    /// Cancels a job as [`Queue::cancel`] does, and cancels the token of its attempt if a
    /// [`Worker`](crate::worker::Worker) runs it: at once where wakes arrive, otherwise at the next
    /// heartbeat.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has cancelled the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(videos: Queue<E>, id: i64) -> Result<()> {
    /// let was_live = videos.cancel_running(id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_running(&self, id: i64) -> Result<bool> {
        let was_live = self.cancel(id).await?;
        if was_live {
            let cancels = self.store.cancels();
            cancels.announce(&self.name, &[id], Cancel::Interrupt);
            let channel = name::cancellations(&self.name);
            let engine = self.store.live()?;
            // The job is cancelled all the same: its worker learns it from the next heartbeat.
            if let Err(error) = engine
                .send_notify(Scope::AutoCommit, &channel, b"null")
                .await
            {
                tracing::warn!(error = %format_args!("{error:#}"), id, "a worker was not told that its job is cancelled");
            }
        }
        Ok(was_live)
    }

    /// Deletes a live job with the commit of a transaction. Returns `false` if the queue has none with this id. A handler
    /// that is running is not interrupted at once, but its ack fails. A handler may cancel its own job, and then commits.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database), also if the engine cannot cancel in a transaction.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, reminders: Queue<E>, id: i64) -> Result<()> {
    /// let was_live = reminders.cancel_tx(tx, id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        id: i64,
    ) -> Result<bool> {
        tx.cancel(&self.name, id).await
    }

    /// Deletes the live job of a unique key, and the run that would follow it. Returns `false` if the key has no live
    /// job. [`JobBuilder::unique_for`](crate::JobBuilder::unique_for) keeps the key taken, as after every end of a job.
    ///
    /// # Errors
    ///
    /// As for [`Queue::cancel_tx`]; [`Error::InvalidName`](crate::Error::InvalidName) for the key.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has cancelled both or neither.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(reminders: Queue<E>) -> Result<()> {
    /// let was_live = reminders.cancel_unique("booking 7").await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_unique(&self, key: &str) -> Result<bool> {
        let mut tx = self.store.begin_tx().await?;
        let was_live = tx.cancel_key(&self.name, key).await?;
        tx.commit().await.map(|()| was_live)
    }

    /// Does the same as [`Queue::cancel_unique`] with the commit of a transaction.
    ///
    /// # Errors
    ///
    /// As for [`Queue::cancel_unique`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, reminders: Queue<E>) -> Result<()> {
    /// let was_live = reminders.cancel_unique_tx(tx, "booking 7").await?;
    /// # Ok(()) }
    /// ```
    pub async fn cancel_unique_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        key: &str,
    ) -> Result<bool> {
        tx.cancel_key(&self.name, key).await
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    pub(super) async fn cancel(&mut self, queue: &str, id: i64) -> Result<bool> {
        let holds = self.own_job(queue, id).await?.is_some();
        let cancelled =
            self.run(async |engine, scope| engine.cancel_job_in(scope, queue, id).await);
        let cancelled = cancelled.await?;
        if cancelled && holds {
            self.note_own_cancel(id).await?;
        } else if cancelled {
            let cancels = self.store.cancels();
            cancels.announce(queue, &[id], Cancel::IfNotStarted);
        }
        if cancelled {
            // A next run of its key, or a job that has waited for its end, may follow.
            self.wakes.add(Topic::queue(queue));
        }
        Ok(cancelled)
    }

    /// Returns a job if the handler of this transaction holds it.
    pub(super) async fn own_job(&mut self, queue: &str, id: i64) -> Result<Option<Job>> {
        let Some(own) = self.own.iter().copied().find(|own| own.id == id) else {
            return Ok(None);
        };
        let job = self.run(async |engine, scope| engine.find_job(scope, queue, id).await);
        Ok(job
            .await?
            .filter(|job| (job.state, job.claims) == (JobState::Processing, own.claims)))
    }

    /// Lets the cancel of such a job take the place of its ack.
    pub(super) async fn note_own_cancel(&mut self, id: i64) -> Result<()> {
        let proof = [Enqueue::new(
            name::OWN_CANCELS,
            b"null",
            QueueOpts::default().settings()?,
        )];
        let proof = self.run(async |engine, scope| engine.enqueue_jobs(scope, &proof).await);
        let proof = only(proof.await?)?;
        let own = self.own.iter_mut().filter(|own| own.id == id);
        own.for_each(|own| own.cancel = Some(proof));
        Ok(())
    }

    pub(super) async fn cancel_key(&mut self, queue: &str, key: &str) -> Result<bool> {
        name::check_local(key)?;
        let (mut cancelled, mut last) = (false, None);
        // The end of a job, here or in another transaction, gives the key to its next run.
        loop {
            let found = self.run(async |engine, scope| engine.find_unique(scope, queue, key).await);
            let Some(id) = found.await?.filter(|id| Some(*id) != last) else {
                return Ok(cancelled);
            };
            cancelled |= self.cancel(queue, id).await?;
            last = Some(id);
        }
    }
}
