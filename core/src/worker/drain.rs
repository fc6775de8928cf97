//! Draining: running a worker in a test until no work is left.
//!
//! Tests shouldn't have to sleep through delays and backoffs. A drain runs everything that is ready
//! ([`pass`]), advances the test clock to the next due time ([`time`]), and repeats.

pub(super) mod drained;
mod jobs;
mod locked;
mod pass;
mod time;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::jobs::MAX_LOCK_RETRY_DELAY;
use super::jobs::leases::Leases;
use super::{Shared, Summary, Worker};
use crate::clock::Clock;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::options::whole_seconds;
use crate::stop::StopToken;
use crate::user_code::with_first_panic;
use drained::Drained;
use locked::LockedJobs;
use pass::{Pass, Sweep};
use time::Time;

/// # Running in tests
impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs the worker's handlers until nothing is ready, and returns the counts and failures.
    /// To fail the test if a handler returned an error, call [`Drained::into_result`].
    ///
    /// A failing event is tried up to its [`Consumer`](super::Consumer)'s attempt limit, or once if
    /// there is no limit. If an event's handler requests a delay, this worker remembers the delay
    /// and the attempt count for later drains.
    ///
    /// # Errors
    ///
    /// Same as for [`Worker::run`], but also returns the first database error.
    ///
    /// [`Error::HandlerPanicked`] if a handler panicked, even if its retry succeeded. The drain
    /// finishes its work first, and treats the panic as a failed attempt, as a running worker does.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the running handlers and leaves their leases to expire.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
    /// let worker = store.worker("test", ()).handle(mail.slots(1), async |_, _to| Ok(()));
    /// assert_eq!(worker.drain_now().await?.failures, []);
    /// # Ok(()) }
    /// ```
    pub async fn drain_now(&self) -> Result<Drained> {
        let clock = Clock::new();
        let drain = Box::pin(self.drain_with(&clock, Duration::ZERO));
        fail_on_panic(with_first_panic(drain).await)
    }

    /// Advances `clock` by `time`, running everything that becomes ready along the way.
    ///
    /// This covers delayed jobs, retries, expired leases, rate-limited jobs and schedules. The
    /// clock jumps from one due time to the next, and ends where [`Clock::advance`] would leave it.
    ///
    /// Finish open transactions before a long drain. While one locks a ready job, the clock
    /// advances by at most a second at a time, or 50 ms if the job's queue has a per-group rate.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidArgument`] before running anything if
    /// the store doesn't use `clock`. This check briefly shifts the clock by a small amount. Other
    /// errors are the same as for [`Worker::drain_now`].
    ///
    /// # Cancel safety
    ///
    /// Same as for [`Worker::drain_now`]; the clock may have moved.
    ///
    /// ```
    /// # use alkstore::testing::Clock;
    /// # use alkstore::{Engine, HOUR, Result, worker::Worker};
    /// # async fn example<E: Engine>(worker: Worker<E, ()>, clock: Clock) -> Result<()> {
    /// let drained = worker.drain_for(&clock, HOUR).await?;
    /// assert_eq!(drained.dead, 0, "{:?}", drained.failures);
    /// # Ok(()) }
    /// ```
    pub async fn drain_for(&self, clock: &Clock, time: Duration) -> Result<Drained> {
        let drain = Box::pin(self.drain_past_panics(clock, time));
        fail_on_panic(with_first_panic(drain).await)
    }

    /// Like [`Worker::drain_for`], but leaves panics to the caller's [`with_first_panic`].
    pub(crate) async fn drain_past_panics(&self, clock: &Clock, time: Duration) -> Result<Drained> {
        clock.check_used_by(self.store.engine_if_open()?).await?;
        self.drain_with(clock, time).await
    }

    async fn drain_with(&self, clock: &Clock, time: Duration) -> Result<Drained> {
        let shared = Arc::new(Shared {
            failures: Some(Mutex::default()),
            ..self.shared(&StopToken::new())?
        });
        shared.store_death_notices().await?;
        super::part::skip_histories(&self.parts).await?;
        let _progress = shared.reporter.start(&shared.store)?;
        let leases = Leases::new(&shared);
        let _heartbeats = leases.start();
        let mut time = Time::new(clock, time);
        let mut summary = Summary::default();
        let mut locked = LockedJobs::default();
        loop {
            let sweep = if time.is_at_start_or_end() {
                Sweep::All
            } else {
                Sweep::WithJobs
            };
            if time.left().is_zero() {
                // This is the last chance to find a job, so allow the full number of claims again.
                locked.empty_claims.clear();
            }
            (shared.drain_left_s).store(whole_seconds(time.left()), Ordering::Relaxed);
            let pass = Pass::new(&leases, sweep, &mut locked.empty_claims);
            let mut waits = pass.run(&self.parts).await?;
            let before = std::mem::replace(&mut summary, shared.counters.summary());
            if summary != before {
                locked.record_work();
            }
            if time.left().is_zero() {
                return Ok(shared.drained());
            }
            let mut step = time.left();
            for (next, queue) in &mut waits {
                *next = time.until(*next, *queue).await?;
                if locked.can_skip(*next, *queue).await? {
                    *next = time.until_next_second();
                } else if *next <= MAX_LOCK_RETRY_DELAY {
                    // The engine's retry delay may mask a job that is due at the next whole second.
                    *next = time.until_next_second().min(*next);
                }
                step = step.min(*next);
            }
            for (_, queue) in waits.into_iter().filter(|(next, _)| *next == step) {
                locked.record_wait(queue);
            }
            time.pass(step, &shared.queues).await?;
        }
    }
}

fn fail_on_panic((drained, panic): (Result<Drained>, Option<String>)) -> Result<Drained> {
    panic.map_or(drained, |message| Err(Error::HandlerPanicked { message }))
}
