//! The rule of a worker's loops for calls that fail.
//!
//! A panic of the engine is a failure like any other. A loop fails only if the store is closed or its database is
//! gone, and never after the stop of its worker. Otherwise it warns, ever more rarely, and tries again after a pause. A
//! success resets the pauses.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

use super::Shared;
use crate::engine::{Backoff, Engine, LONGEST_WAIT};
use crate::error::{Error, Result};
use crate::user_code;

impl<E: Engine> Shared<E> {
    /// Returns `true` for an error after which the worker cannot go on.
    pub(crate) fn is_final(&self, error: &Error) -> bool {
        matches!(error, Error::Closed) || self.store.is_closed()
    }

    /// Returns the value of a call, or its error if the worker cannot go on. After any other error it returns `None`,
    /// when the pause is over or the worker stops.
    pub(crate) async fn or_pause<T>(
        &self,
        result: Result<T>,
        pauses: &mut Backoff,
        warn: impl FnOnce(&str),
    ) -> Result<Option<T>> {
        if self.stop.is_cancelled() {
            return Ok(result.ok());
        }
        if result.as_ref().is_err_and(|error| self.is_final(error)) {
            return result.map(Some);
        }
        pauses.note(&result, warn);
        if result.is_err() {
            self.stops_within(pauses.pause()).await;
        }
        Ok(result.ok())
    }

    /// Makes a call for each item at about this interval. A stop of the worker drops the call.
    pub(crate) async fn every<'i, I, T, F: Future<Output = Result<T>>>(
        &self,
        interval: Duration,
        items: &'i [I],
        call: impl Fn(&'i I) -> F,
        warn: impl Fn(&I, &str),
    ) -> Result<()> {
        // The interval is pause enough.
        let mut pauses = Backoff::new(Duration::ZERO, Duration::ZERO);
        while !self.stops_within(about(interval)).await {
            let mut have_worked = true;
            for item in items {
                let result = tokio::select! {
                    result = caught(call(item)) => result,
                    () = self.stop.cancelled() => return Ok(()),
                };
                if result.is_err() {
                    have_worked = false;
                    self.or_pause(result, &mut pauses, |error| warn(item, error))
                        .await?;
                }
            }
            if have_worked {
                pauses.reset();
            }
        }
        Ok(())
    }
}

/// Converts a panic of the engine to a transient error, so that the worker goes on.
pub(crate) async fn caught<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let caught = AssertUnwindSafe(call).catch_unwind().await;
    caught.unwrap_or_else(|panic| {
        let text = user_code::panic_text(panic);
        Err(Error::transient("the engine panicked", text))
    })
}

/// Varies an interval by up to a quarter, which spreads the work of many processes.
pub(crate) fn about(interval: Duration) -> Duration {
    interval
        .min(LONGEST_WAIT)
        .mul_f64(0.75 + fastrand::f64() / 2.0)
}
