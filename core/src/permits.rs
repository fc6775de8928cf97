//! A semaphore for engines.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::rechecks::Rechecks;
use crate::runtime::{LONGEST_WAIT, locked};

/// How often a waiter checks for a free permit, in case the notification went to a waiter that is
/// no longer polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// If no waiter has been polled for this long, new callers stop queueing behind them. It spans
/// several checks, so that one late timer doesn't cost the waiters their place.
const STALE_AFTER: Duration = CHECK_INTERVAL.saturating_mul(3);

/// A semaphore that tolerates unpolled waiters, for limiting an engine's connections.
///
/// Tokio's semaphore assigns a free permit to the first waiter. If that future is never polled
/// again, nobody else can use the permit. This semaphore only wakes the first waiter, and lets
/// another one take the permit if the first doesn't.
///
/// ```
/// use std::time::Duration;
/// use alkstore::engine::{NoPermit, Permits};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let permits = Permits::new(1);
/// let permit = permits.acquire(Duration::from_secs(1)).await.expect("it is free");
/// assert_eq!(permits.try_acquire().err(), Some(NoPermit::AllInUse));
/// drop(permit);
/// assert!(permits.try_acquire().is_ok());
/// # }
/// ```
#[derive(Debug)]
#[doc(alias = "semaphore")]
pub struct Permits {
    semaphore: Arc<Semaphore>,
    returned: Arc<Notify>,
    /// Each waiting call holds a clone, so the reference count gives the number of waiters.
    waiters: Arc<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    /// When any waiter last tried to take a permit.
    last_polled: Mutex<Option<Instant>>,
    rechecks: Rechecks,
}

/// A permit of [`Permits`]. Dropping it returns it.
#[derive(Debug)]
pub struct Permit {
    /// An `Option` so that `drop` can return the permit before waking a waiter.
    permit: Option<OwnedSemaphorePermit>,
    returned: Arc<Notify>,
}

/// Reason for not getting a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoPermit {
    /// All permits are in use.
    AllInUse,
    /// [`Permits::close`] was called.
    Closed,
}

impl Drop for Permit {
    fn drop(&mut self) {
        drop(self.permit.take());
        self.returned.notify_one();
    }
}

impl Permits {
    /// Creates a semaphore with this many permits. Zero is treated as one.
    #[must_use]
    pub fn new(permits: usize) -> Self {
        Self {
            semaphore: Arc::new(Semaphore::new(permits.clamp(1, Semaphore::MAX_PERMITS))),
            returned: Arc::default(),
            waiters: Arc::default(),
        }
    }

    /// Returns the number of free permits.
    #[must_use]
    pub fn available(&self) -> usize {
        self.semaphore.available_permits()
    }

    /// Returns a permit if one is free.
    ///
    /// # Errors
    ///
    /// [`NoPermit`] if all permits remain in use or the semaphore is closed.
    pub fn try_acquire(&self) -> Result<Permit, NoPermit> {
        match Arc::clone(&self.semaphore).try_acquire_owned() {
            Ok(permit) => Ok(Permit {
                permit: Some(permit),
                returned: Arc::clone(&self.returned),
            }),
            Err(TryAcquireError::NoPermits) => Err(NoPermit::AllInUse),
            Err(TryAcquireError::Closed) => Err(NoPermit::Closed),
        }
    }

    /// Waits up to `limit` for a permit. Earlier waiters go first, as long as they are being
    /// polled.
    ///
    /// # Errors
    ///
    /// [`NoPermit`] if all permits remain in use or the semaphore is closed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call takes no permit.
    pub async fn acquire(&self, limit: Duration) -> Result<Permit, NoPermit> {
        if !self.should_queue()
            && let Ok(permit) = self.try_acquire()
        {
            return Ok(permit);
        }
        let deadline = Instant::now() + limit.min(LONGEST_WAIT);
        // Check this before registering as a waiter, or we would queue behind ourselves.
        let mut skip_first_try = self.should_queue();
        let waiters = Arc::clone(&self.waiters);
        let mut pause = waiters.rechecks.pauses(CHECK_INTERVAL);
        let mut returned = pin!(self.returned.notified());
        loop {
            if skip_first_try {
                // Leave the free permits to the earlier waiters, but only once: they may never be
                // polled again.
                skip_first_try = false;
            } else {
                match self.try_acquire() {
                    Err(NoPermit::AllInUse) if Instant::now() < deadline => {}
                    result => return result,
                }
                *locked(&waiters.last_polled) = Some(Instant::now());
            }
            // SQLite's reads work outside a runtime, where a timer would panic. They hold their
            // permits only briefly, so we busy-wait instead.
            if Handle::try_current().is_err() {
                yield_now().await;
                continue;
            }
            let check_at = (Instant::now() + pause()).min(deadline);
            // Reuse the `Notified` after a timeout, to keep our place in the queue.
            if timeout_at(check_at, returned.as_mut()).await.is_ok() {
                returned.set(self.returned.notified());
            }
        }
    }

    /// Returns `true` if a new caller should queue: there is a waiter for every free permit, and at
    /// least one waiter was polled recently.
    fn should_queue(&self) -> bool {
        let waiters = Arc::strong_count(&self.waiters) - 1;
        let is_recent = |polled: Instant| polled.elapsed() < STALE_AFTER;
        let has_no_spare_permit = waiters >= self.available().max(1);
        has_no_spare_permit && locked(&self.waiters.last_polled).is_some_and(is_recent)
    }

    /// Refuses further permits, and wakes the waiters.
    pub fn close(&self) {
        self.semaphore.close();
        self.returned.notify_waiters();
    }

    /// Returns `true` after a call of [`Permits::close`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.semaphore.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use futures::future::{poll_fn, poll_immediate};
    use futures::stream::FuturesUnordered;

    use super::*;

    #[tokio::test]
    async fn a_waiter_that_is_not_polled_keeps_no_permit_from_others() {
        let permits = Permits::new(1);
        let held = permits.try_acquire().expect("it is free");
        let mut unpolled = Box::pin(permits.acquire(Duration::MAX));
        assert!(poll_immediate(&mut unpolled).await.is_none());
        drop(held);
        let acquired = permits.acquire(Duration::from_secs(5)).await;
        acquired.expect("the permit is free");
        drop(unpolled);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_returns_does_not_overtake_a_waiter() {
        let permits = Permits::new(1);
        let held = permits.try_acquire().expect("it is free");
        let mut first = pin!(permits.acquire(Duration::MAX));
        assert!(poll_immediate(&mut first).await.is_none());
        drop(held);
        assert!(
            poll_immediate(permits.acquire(Duration::MAX))
                .await
                .is_none()
        );
        assert!(poll_immediate(first).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_waiters_are_rarely_polled_and_delay_nobody() {
        let (permits, polls) = (Permits::new(1), std::cell::Cell::new(0));
        let held = permits.try_acquire().expect("it is free");
        let mut waiters = FuturesUnordered::from_iter((0..3000).map(|_| async {
            let mut waiting = pin!(permits.acquire(Duration::MAX));
            poll_fn(|cx| {
                polls.set(polls.get() + 1);
                waiting.as_mut().poll(cx)
            })
            .await
        }));
        let ten_seconds = Instant::now() + Duration::from_secs(10);
        assert!(timeout_at(ten_seconds, waiters.next()).await.is_err());
        assert!(polls.get() < 3000 * 40, "{} polls", polls.get());

        // From here on, nobody polls them.
        let mut last = pin!(permits.acquire(Duration::MAX));
        assert!(
            timeout_at(ten_seconds + STALE_AFTER * 99, &mut last)
                .await
                .is_err()
        );
        drop(held);
        let soon = Instant::now() + 2 * CHECK_INTERVAL;
        assert!(matches!(timeout_at(soon, last).await, Ok(Ok(_))));
    }

    #[tokio::test]
    async fn closing_ends_waiting() {
        let permits = Permits::new(0);
        let _held = permits.try_acquire().expect("there is at least one");
        let mut waiting = Box::pin(permits.acquire(Duration::MAX));
        assert!(poll_immediate(&mut waiting).await.is_none());
        permits.close();
        assert_eq!(waiting.await.err(), Some(NoPermit::Closed));
    }
}
