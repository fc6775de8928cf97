//! The handle for completing, retrying or releasing a manually claimed job.

use std::fmt;
use std::ops::Deref;

use crate::engine::log::Report;
use crate::engine::{ClaimId, ClaimProof, Engine, Job, Outcome, Settlement, only};
use crate::error::{Result, refused, storable};
use crate::options::{at_least, backoff};
use crate::saga::STILL_OWES;
use crate::store::Store;

/// Stored as `last_error` when the caller gives no message.
const FAILED: &str = "failed";

/// A claimed job. Dereferences to the [`Job`] as it was when claimed.
///
/// The methods only take effect while this claim still holds the job and the lease hasn't expired.
/// Otherwise they change nothing and return `false`.
///
/// Dropping the handle doesn't release the job. It can be claimed again once the lease expires.
pub struct JobHandle<E> {
    pub(super) store: Store<E>,
    job: Job,
    /// The stored queue name, if `job.queue` has been replaced with an outbox's name.
    backing: Option<String>,
}

impl<E> fmt::Debug for JobHandle<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JobHandle").field(&self.job).finish()
    }
}

impl<E> Deref for JobHandle<E> {
    type Target = Job;

    fn deref(&self) -> &Job {
        &self.job
    }
}

impl<E: Engine> JobHandle<E> {
    pub(crate) fn new(store: Store<E>, job: Job) -> Self {
        Self {
            store,
            job,
            backing: None,
        }
    }

    /// Sets `job.queue` to the name of the outbox that the job belongs to.
    pub(crate) fn of_outbox(mut self, queue: &str) -> Self {
        self.backing = Some(std::mem::replace(&mut self.job.queue, queue.to_owned()));
        self
    }

    /// Returns the job as it was claimed.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }

    pub(crate) fn claim(&self) -> ClaimId<'_> {
        let queue = self.backing.as_deref().unwrap_or(&self.job.queue);
        ClaimProof::of(&self.job).claim_id(queue, self.job.id)
    }

    /// Completes the job. It is deleted unless the queue's policy has
    /// [`Policy::keep_done`](crate::Policy::keep_done).
    ///
    /// To commit the ack together with your own writes, use [`Tx::ack_tx`](crate::Tx::ack_tx).
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the job is a workflow that
    /// [owes compensations](Job::saga_state).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the job may or may not have been acked.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// if !job.ack().await? {
    ///     println!("the claim had lapsed: another worker may run the job again");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn ack(self) -> Result<bool> {
        self.ack_by_ref().await
    }

    /// Acks the job with an output, which is stored if the queue's policy has
    /// [`Policy::keep_done`](crate::Policy::keep_done).
    ///
    /// # Errors
    ///
    /// - [`Error::Codec`](crate::Error::Codec) or
    ///   [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) if the output can't be encoded
    ///   or is too large. The job stays claimed.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails or the engine
    ///   doesn't support policies.
    ///
    /// # Cancel safety
    ///
    /// Same as [`JobHandle::ack`].
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.ack_with("exports/17.csv").await?;
    /// # Ok(()) }
    /// ```
    pub async fn ack_with<O: serde::Serialize + Sync + ?Sized>(&self, output: &O) -> Result<bool> {
        let output = crate::payload::encode(output, self.store.payload_limit())?;
        let mut ack = self.settlement(Outcome::Done)?;
        ack.output = Some(&output);
        only(self.store.settle_claims(&[ack]).await?)
    }

    /// Fails this attempt with `error` and schedules a retry in `delay` seconds. If the job has no
    /// attempts left, it becomes dead instead.
    ///
    /// If `delay` is `None`, exponential backoff with jitter applies. The backoff starts at
    /// `backoff_base_s` and doubles with each attempt, up to `backoff_max_s` (one hour by default).
    /// The delay is a random 50% to 100% of that value.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have taken effect. If it has not, the job
    /// stays claimed until the lease expires.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.retry("the mail server is down", None).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "nack")]
    pub async fn retry(self, error: &str, delay: Option<i64>) -> Result<bool> {
        let error = &storable(error);
        self.settle_and_log(after_failure(&self.job, self.job.attempts, error, delay))
            .await
    }

    /// Marks the job as dead without further retries. Stores `error` as the job's last error, or
    /// `"failed"` if it is `None`.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have taken effect. If it has not, the job
    /// stays claimed until the lease expires.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.fail(Some("no such recipient")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn fail(self, error: Option<&str>) -> Result<bool> {
        let error = &storable(error.unwrap_or(FAILED));
        self.settle_and_log(Outcome::Dead { error }).await
    }

    /// Returns the job to the queue, ready immediately. The attempt doesn't count.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have taken effect. If it has not, the job
    /// stays claimed until the lease expires.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn release(self) -> Result<bool> {
        self.snooze(0).await
    }

    /// Returns the job to the queue, ready in `delay` seconds. The attempt doesn't count.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have taken effect. If it has not, the job
    /// stays claimed until the lease expires.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.snooze(3600).await?;
    /// # Ok(()) }
    /// ```
    pub async fn snooze(self, delay: i64) -> Result<bool> {
        let delay = delay.max(0);
        self.settle(Outcome::Release { delay }).await
    }

    /// Sets the lease's deadline to `extend` seconds from now. This can also shorten the lease.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `extend` is less than 1.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the deadline may or may not have been moved.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// assert!(job.heartbeat(60).await?, "the claim has lapsed: stop working");
    /// # Ok(()) }
    /// ```
    #[doc(alias = "extend_lease")]
    pub async fn heartbeat(&self, extend: i64) -> Result<bool> {
        at_least("extend", extend, 1)?;
        let engine = self.store.engine_if_open()?;
        only(engine.extend_claims(&[self.claim()], extend).await?)
    }

    pub(crate) async fn ack_by_ref(&self) -> Result<bool> {
        self.settle(Outcome::Done).await
    }

    pub(crate) async fn retry_by_ref(&self, error: &str, delay: Option<i64>) -> Result<bool> {
        let error = &storable(error);
        self.settle(after_failure(&self.job, self.job.attempts, error, delay))
            .await
    }

    async fn settle_and_log(&self, outcome: Outcome<'_>) -> Result<bool> {
        let applied = self.settle(outcome).await?;
        if let (true, Outcome::Dead { error }) = (applied, outcome) {
            self.store
                .attempt_log()
                .log(Report::Dead, &self.job, self.job.attempts, error);
        }
        Ok(applied)
    }

    async fn settle(&self, outcome: Outcome<'_>) -> Result<bool> {
        let settlement = [self.settlement(outcome)?];
        let applied = only(self.store.settle_claims(&settlement).await?)?;
        let is_delayed = matches!(
            outcome,
            Outcome::Retry { delay: 1.., .. } | Outcome::Release { delay: 1.. }
        );
        // A job without a key or group blocks no other job, so we save a round trip and let its next claim cancel it.
        let may_block_others = self.job.unique_key.is_some() || self.job.group.is_some();
        if applied && is_delayed && (may_block_others || self.job.phase().owes()) {
            let queue = self.claim().queue;
            self.store.cancel_if_requested(queue, &self.job).await;
        }
        Ok(applied)
    }

    pub(crate) fn settlement<'h>(&'h self, outcome: Outcome<'h>) -> Result<Settlement<'h>> {
        if outcome == Outcome::Done && self.job.phase().owes() {
            return Err(refused("job", self.job.id, STILL_OWES));
        }
        Ok(Settlement::of(self.claim().queue, &self.job, outcome))
    }
}

/// Decides whether a failed job is retried or dies. `delay` overrides the job's backoff.
pub(crate) fn after_failure<'e>(
    job: &Job,
    attempts: i64,
    error: &'e str,
    delay: Option<i64>,
) -> Outcome<'e> {
    if attempts >= job.max_attempts {
        return Outcome::Dead { error };
    }
    let delay =
        delay.unwrap_or_else(|| backoff::delay(job.backoff_base_s, job.backoff_max_s, attempts));
    Outcome::Retry { delay, error }
}
