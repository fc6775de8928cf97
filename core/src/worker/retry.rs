//! How the worker's loops handle failed engine calls.
//!
//! A loop returns an error only if the store is closed or the database is gone, and never once
//! shutdown has begun. It retries all other errors, including engine panics, with backoff and
//! increasingly rare warnings. A success resets the backoff. In `Worker::run_until_idle`, lasting
//! failures also shut the worker down.

use std::time::Duration;

use super::{Shared, catch_engine_panic};
use crate::engine::{Backoff, Engine, LONGEST_WAIT};
use crate::error::{Error, Result};

impl<E: Engine> Shared<E> {
    /// Returns whether an error is fatal to the worker.
    pub(crate) fn is_final(&self, error: &Error) -> bool {
        let is_closed = matches!(error, Error::Closed) || error.is_store_closed();
        is_closed || error.is_fatal() || self.store.is_closed()
    }

    /// Passes on a success or a fatal error. For other errors, sleeps until the backoff ends or
    /// shutdown begins, and returns `None` so that the caller can retry.
    pub(crate) async fn ok_or_back_off<T>(
        &self,
        result: Result<T>,
        backoff: &mut Backoff,
        warn: impl FnOnce(&str),
    ) -> Result<Option<T>> {
        let gives_up = |error: &_| !self.stop.is_cancelled() && self.idle.note_failure(error);
        if result.as_ref().is_err_and(gives_up) {
            if let Err(error) = result {
                self.idle.give_up(error);
            }
            self.stop.cancel();
            return Ok(None);
        }
        self.ok_or_keep_trying(result, backoff, warn).await
    }

    /// [`Shared::ok_or_back_off`] for a call that the worker can do without, so it never gives up.
    pub(crate) async fn ok_or_keep_trying<T>(
        &self,
        result: Result<T>,
        backoff: &mut Backoff,
        warn: impl FnOnce(&str),
    ) -> Result<Option<T>> {
        if self.stop.is_cancelled() {
            return Ok(result.ok());
        }
        if result.as_ref().is_err_and(|error| self.is_final(error)) {
            return result.map(Some);
        }
        backoff.note(&result, warn);
        if result.is_err() {
            self.stops_within(backoff.pause()).await;
        }
        Ok(result.ok())
    }

    /// Runs `call` for each item after roughly `first_delay`, and then at roughly this interval.
    /// Shutdown drops a call in progress.
    pub(crate) async fn every<'i, I, T, F: Future<Output = Result<T>> + Send>(
        &self,
        first_delay: Duration,
        interval: Duration,
        items: &'i [I],
        call: impl Fn(&'i I) -> F,
        warn: impl Fn(&I, &str),
    ) -> Result<()> {
        // The interval already spaces out retries, so this only throttles warnings.
        let mut backoff = Backoff::new(Duration::ZERO, Duration::ZERO);
        let mut delay = first_delay;
        while !self.stops_within(with_jitter(delay)).await {
            delay = interval;
            let mut all_succeeded = true;
            for item in items {
                let result = tokio::select! {
                    result = catch_engine_panic(call(item)) => result,
                    () = self.stop.wait() => return Ok(()),
                };
                if result.is_err() {
                    all_succeeded = false;
                    self.ok_or_back_off(result, &mut backoff, |error| warn(item, error))
                        .await?;
                }
            }
            if all_succeeded {
                backoff.reset();
            }
        }
        Ok(())
    }
}

/// Adds up to 25% of jitter in either direction, so that processes don't all act at once.
pub(crate) fn with_jitter(interval: Duration) -> Duration {
    interval
        .min(LONGEST_WAIT)
        .mul_f64(0.75 + fastrand::f64() / 2.0)
}
