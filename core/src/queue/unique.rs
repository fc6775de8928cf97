//! Unique jobs: at most one live job for each key.

use serde::Serialize;
use tracing::Instrument as _;

use super::{Queue, new_job};
use crate::engine::{Engine, Enqueued, KeyedEnqueue, OnConflict, Results, Scope, Topic, only};
use crate::error::Result;
use crate::options::EnqueueOpts;
use crate::payload::Encoded;
use crate::tx::{HasConnection, Tx};
use crate::{name, telemetry};

impl<E: Engine> Queue<E> {
    /// Enqueues a job unless the queue has a live one with the same key: waiting, pending or processing.
    /// Dead, done, cancelled and expired jobs do not count, unless [`EnqueueOpts::unique_for`] keeps the key
    /// taken after the end of the job. `on_conflict` says what happens otherwise.
    ///
    /// The key is a name of up to 255 bytes. An open transaction that enqueued the same key is waited
    /// for.
    ///
    /// # Errors
    ///
    /// As for [`Queue::enqueue`]; [`Error::InvalidName`](crate::Error::InvalidName) for the key.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has enqueued the job or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, EnqueueOutcome, OnConflict, Queue, Result};
    /// # async fn example<E: Engine>(reports: Queue<E>) -> Result<()> {
    /// let opts = EnqueueOpts::default();
    /// let report = reports.enqueue_unique("acme", &"2026-12", opts, OnConflict::RunAgain).await?;
    /// if report.outcome == EnqueueOutcome::WillRunAgain {
    ///     println!("the report {} is being written, and will be written again", report.id);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn enqueue_unique<P>(
        &self,
        key: &str,
        payload: &P,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued>
    where
        P: Serialize + Sync + ?Sized,
    {
        let jobs = &[(key, payload)];
        only(
            self.keyed::<_, E::Tx>(None, jobs, opts, on_conflict)
                .await?,
        )
    }

    /// Enqueues jobs with keys in one commit, in order, as [`Queue::enqueue_unique`] does. The result
    /// has the order of the jobs.
    ///
    /// # Errors
    ///
    /// As for [`Queue::enqueue_unique`]; then none was enqueued.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has enqueued all jobs or none.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, OnConflict, Queue, Result};
    /// # async fn example<E: Engine>(hooks: Queue<E>) -> Result<()> {
    /// let deliveries = [("delivery-1", "opened"), ("delivery-2", "closed")];
    /// let opts = EnqueueOpts::default();
    /// hooks.enqueue_unique_batch(&deliveries, opts, OnConflict::Keep).await?;
    /// # Ok(()) }
    /// ```
    pub async fn enqueue_unique_batch<P>(
        &self,
        jobs: &[(&str, P)],
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Vec<Enqueued>>
    where
        P: Serialize + Sync,
    {
        let enqueued = self.keyed::<_, E::Tx>(None, jobs, opts, on_conflict);
        Ok(enqueued.await?.into_vec())
    }

    /// Enqueues a job with a key in a transaction, as [`Queue::enqueue_unique`] does. Two transactions
    /// that enqueue two keys in opposite order end in a transient error of one of them.
    ///
    /// # Errors
    ///
    /// As for [`Queue::enqueue_unique`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOpts, OnConflict, Queue, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, index: Queue<E>) -> Result<()> {
    /// let mut tx = store.begin_tx().await?;
    /// let opts = EnqueueOpts::default();
    /// index.enqueue_unique_tx(&mut tx, "page-7", &7, opts, OnConflict::RunAgain).await?;
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn enqueue_unique_tx<P, T>(
        &self,
        tx: &mut Tx<E, T>,
        key: &str,
        payload: &P,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued>
    where
        P: Serialize + Sync + ?Sized,
        T: HasConnection<E::Conn>,
    {
        let jobs = &[(key, payload)];
        only(self.keyed(Some(tx), jobs, opts, on_conflict).await?)
    }

    async fn keyed<P: Serialize, T: HasConnection<E::Conn>>(
        &self,
        tx: Option<&mut Tx<E, T>>,
        jobs: &[(&str, P)],
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Results<Enqueued>> {
        for (key, _) in jobs {
            name::check_local(key)?;
        }
        let unique_for_s = opts.check_unique()?;
        let payloads = jobs.iter().map(|(_, payload)| payload);
        let payloads = Encoded::new(payloads, self.store.payload_limit())?;
        let headers = self.store.job_headers(&opts)?;
        let jobs: Results<_> = std::iter::zip(jobs, payloads.iter())
            .map(|((key, _), payload)| KeyedEnqueue {
                job: new_job(&self.name, payload, &opts, self.settings, &headers),
                key,
                on_conflict,
                unique_for_s,
            })
            .collect();
        if jobs.is_empty() {
            return self.live().map(|_| Results::new());
        }
        let span = telemetry::send("enqueue", &self.name, jobs.len());
        let Some(tx) = tx else {
            let enqueued = self.live()?.enqueue_keyed(Scope::AutoCommit, &jobs);
            return enqueued.instrument(span).await;
        };
        tx.wakes.add(Topic::queue(&self.name));
        let enqueued = tx.run(async |engine, scope| engine.enqueue_keyed(scope, &jobs).await);
        enqueued.instrument(span).await
    }
}
