//! Claims: the handle that acts on a claimed job.

use std::fmt;
use std::ops::Deref;

use super::backoff;
use crate::engine::log::Report;
use crate::engine::{ClaimId, Engine, Job, Outcome, Settlement, only};
use crate::error::Result;
use crate::options::at_least;
use crate::store::Store;

/// Last error of a job that failed without a text.
const FAILED: &str = "failed";

/// A claim of one job.
///
/// Its operations take effect only while this claim holds the job and its deadline has not passed.
/// Otherwise they return `false` and change nothing. Dropping the handle does nothing: the job can
/// be claimed again after the deadline.
///
/// The handle dereferences to the [`Job`] as it was claimed.
pub struct JobHandle<E> {
    store: Store<E>,
    job: Job,
    /// Queue in the database, if `job.queue` is the name of an outbox.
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
        ClaimId {
            queue: self.backing.as_deref().unwrap_or(&self.job.queue),
            id: self.job.id,
            claims: self.job.claims,
        }
    }

    /// Completes the job and deletes it, unless [`Policy::keep_done`](crate::Policy::keep_done) keeps it. To
    /// commit the ack with business writes, use [`Tx::ack_tx`](crate::Tx::ack_tx).
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has acked the job or has not.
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
        self.end_ack().await
    }

    /// Acks the job with a result, which a queue with [`Policy::keep_done`](crate::Policy::keep_done) keeps.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) and [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge), which leave
    /// the claim as it is; [`Error::Database`](crate::Error::Database), also if the engine lacks policies.
    ///
    /// # Cancel safety
    ///
    /// As for [`JobHandle::ack`].
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.ack_with("exports/17.csv").await?;
    /// # Ok(()) }
    /// ```
    pub async fn ack_with<O: serde::Serialize + Sync + ?Sized>(&self, output: &O) -> Result<bool> {
        let output = crate::payload::encode(output, self.store.payload_limit())?;
        let mut ack = self.settlement(Outcome::Done);
        ack.output = Some(&output);
        only(self.store.settle_claims(&[ack]).await?)
    }

    /// Fails the attempt with `error`. The job is ready again after `delay` seconds; without attempts
    /// left it becomes a dead letter.
    ///
    /// The default delay is exponential with jitter: `backoff_base_s` doubles with each attempt up to
    /// `backoff_max_s`, an hour by default, and the delay is random between half of that and the whole.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has taken effect or has not. If not, the claim lapses.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.retry("the mail server is down", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry(self, error: &str, delay: Option<i64>) -> Result<bool> {
        let error = &storable(error);
        self.end_and_log(after_failure(&self.job, self.job.attempts, error, delay))
            .await
    }

    /// Fails the job for good: it becomes a dead letter, with `error` or "failed" as its last error.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has taken effect or has not. If not, the claim lapses.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.fail(Some("no such recipient")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn fail(self, error: Option<&str>) -> Result<bool> {
        let error = &storable(error.unwrap_or(FAILED));
        self.end_and_log(Outcome::Dead { error }).await
    }

    /// Releases the job: it is ready again at once, and the attempt does not count.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has taken effect or has not. If not, the claim lapses.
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

    /// Releases the job for later: it is ready again after `delay` seconds, and the attempt does not
    /// count.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has taken effect or has not. If not, the claim lapses.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// job.snooze(3600).await?;
    /// # Ok(()) }
    /// ```
    pub async fn snooze(self, delay: i64) -> Result<bool> {
        let delay = delay.max(0);
        self.end(Outcome::Release { delay }).await
    }

    /// Sets the claim's deadline to now plus `extend` seconds, which may also shorten it.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for `extend` below 1;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call has moved the deadline or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, JobHandle, Result};
    /// # async fn example<E: Engine>(job: JobHandle<E>) -> Result<()> {
    /// assert!(job.heartbeat(60).await?, "the claim has lapsed: stop working");
    /// # Ok(()) }
    /// ```
    pub async fn heartbeat(&self, extend: i64) -> Result<bool> {
        at_least("extend", extend, 1)?;
        let engine = self.store.live()?;
        only(engine.extend_claims(&[self.claim()], extend).await?)
    }

    pub(crate) async fn end_ack(&self) -> Result<bool> {
        self.end(Outcome::Done).await
    }

    pub(crate) async fn end_retry(&self, error: &str, delay: Option<i64>) -> Result<bool> {
        let error = &storable(error);
        self.end(after_failure(&self.job, self.job.attempts, error, delay))
            .await
    }

    /// Ends the claim, and logs the job if it has died.
    async fn end_and_log(&self, outcome: Outcome<'_>) -> Result<bool> {
        let landed = self.end(outcome).await?;
        if let (true, Outcome::Dead { error }) = (landed, outcome) {
            self.store
                .ends()
                .log(Report::Dead, &self.job, self.job.attempts, error);
        }
        Ok(landed)
    }

    async fn end(&self, outcome: Outcome<'_>) -> Result<bool> {
        only(
            self.store
                .settle_claims(&[self.settlement(outcome)])
                .await?,
        )
    }

    pub(crate) fn settlement<'h>(&'h self, outcome: Outcome<'h>) -> Settlement<'h> {
        Settlement::of(self.claim().queue, &self.job, outcome)
    }
}

/// Returns the outcome of a failed attempt: a retry after `delay` or the job's back-off, if it has
/// attempts left.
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

/// Replaces NUL characters, which text columns of Postgres cannot hold.
pub(crate) fn storable(error: &str) -> String {
    // Refusing a longer text would lose the end of the attempt.
    const MAX_BYTES: usize = 1 << 20;
    crate::error::truncated(error, MAX_BYTES).replace('\0', "\u{fffd}")
}
