//! The lock on the connection that writes: one writer at a time in this process.
//!
//! The lock is never handed to a waiting future, which may not be polled again. When the lock
//! becomes free the longest waiter is woken and has [`GRACE`] to take it. After that any writer may
//! take it, until the waiter is polled again. So a future that is not polled delays others by some
//! milliseconds only. The same holds for a transaction that is begun or ended by such a future.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use alkstore::{Error, Result};
use tokio::time::timeout;

use crate::begin::PendingBegin;
use crate::write::Writer;

#[cfg(test)]
mod tests;

/// Time that a woken future has for its next poll before others go ahead.
pub(crate) const GRACE: Duration = Duration::from_millis(5);
/// Interval at which a waiter checks the lock without being woken.
const RECHECK: Duration = Duration::from_millis(10);

/// The connection that writes, its lock, and the waiters.
pub(crate) struct WriterLock {
    state: Mutex<State>,
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct State {
    holder: Option<Holder>,
    /// The store is closing: only [`WriterLock::close`] can still take the lock.
    closed: bool,
    /// Number of the waiter that was woken to take the lock, and the time of that.
    woken: Option<(u64, Instant)>,
    waiters: VecDeque<Waiter>,
    /// Time until which no transaction begins.
    gap_until: Option<Instant>,
    /// Last number that was given to a waiter or holder.
    last: u64,
}

struct Holder {
    number: u64,
    purpose: Purpose,
}

/// Purpose for which the lock is held.
enum Purpose {
    /// A write that ends within the poll in which it began.
    Write,
    /// A begin of a transaction, which other writers can abandon.
    Begin(Arc<PendingBegin>),
    /// An open transaction.
    Transaction,
    /// The end of a transaction since this time. It needs no more polls; should it take long,
    /// SQLite's own lock keeps other writers waiting.
    End(Instant),
}

struct Waiter {
    number: u64,
    waker: Option<Waker>,
    /// It was woken and has not been polled since.
    unpolled: bool,
}

impl WriterLock {
    pub(crate) fn new(writer: Writer) -> Self {
        Self {
            state: Mutex::default(),
            writer: Mutex::new(writer),
        }
    }

    /// Takes the lock if it is free and no polled future waits for it.
    pub(crate) fn try_lock(self: &Arc<Self>) -> Option<WriterGuard> {
        let mut state = self.state();
        let first = state.waiters.iter().all(|waiter| waiter.unpolled);
        (first && !state.closed && state.is_free()).then(|| state.take(self))
    }

    /// Waits for the lock, with `goes_first` before all others. Fails once the store is closed.
    pub(crate) async fn lock(self: &Arc<Self>, goes_first: bool) -> Result<WriterGuard> {
        match self.try_lock() {
            Some(guard) => Ok(guard),
            None => Acquire::new(self, false, goes_first).wait().await,
        }
    }

    /// Ends all waiting with an error, and takes the lock as the last holder.
    pub(crate) async fn close(self: &Arc<Self>) -> Result<WriterGuard> {
        let acquire = Acquire::new(self, true, false);
        let wakers: Vec<_> = {
            let mut state = self.state();
            state.closed = true;
            let waiters = state.waiters.iter_mut();
            waiters.filter_map(|waiter| waiter.waker.take()).collect()
        };
        wakers.into_iter().for_each(Waker::wake);
        acquire.wait().await
    }

    /// Waits for the lock on a thread without a runtime.
    pub(crate) fn lock_blocking(self: &Arc<Self>) -> Result<WriterGuard> {
        let acquire = Acquire::new(self, false, false);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Poll::Ready(guard) = acquire.poll(&Context::from_waker(&waker)) {
                return guard;
            }
            thread::park_timeout(RECHECK);
        }
    }

    /// Keeps transactions of this process from beginning for a time, in which short writes go first.
    pub(crate) fn leave_gap(&self, time: Duration) {
        let mut state = self.state();
        state.gap_until = state.gap_until.max(Some(Instant::now() + time));
    }

    /// Returns the rest of the time of [`WriterLock::leave_gap`].
    pub(crate) fn gap(&self) -> Option<Duration> {
        self.state()
            .gap_until?
            .checked_duration_since(Instant::now())
    }

    /// Tells whether a transaction of this process holds the lock.
    pub(crate) fn is_held_by_tx(&self) -> bool {
        let state = self.state();
        let holder = state.holder.as_ref();
        holder.is_some_and(|holder| !matches!(holder.purpose, Purpose::Write))
    }

    /// Returns the connection that writes between two writes, without the lock; `None` if it is
    /// busy all the time.
    pub(crate) fn inspect(&self) -> Option<MutexGuard<'_, Writer>> {
        /// Makes the wait many times as long as a usual write.
        const TRIES: u32 = 20;
        for _ in 0..TRIES {
            match self.writer.try_lock() {
                Ok(writer) => return Some(writer),
                Err(TryLockError::Poisoned(writer)) => return Some(writer.into_inner()),
                Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_micros(50)),
            }
        }
        None
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

impl State {
    /// Tells whether any writer may take the lock.
    fn is_free(&mut self) -> bool {
        !self.is_held() && self.woken.is_none_or(|(_, at)| at.elapsed() > GRACE)
    }

    /// Tells whether the lock is held. Ends the hold of a future that is no longer polled.
    fn is_held(&mut self) -> bool {
        let held = match self.holder.as_ref().map(|holder| &holder.purpose) {
            None => false,
            Some(Purpose::Write | Purpose::Transaction) => true,
            Some(Purpose::Begin(begin)) => !begin.abandon_if_unpolled(),
            Some(Purpose::End(since)) => since.elapsed() <= GRACE,
        };
        if !held {
            self.holder = None;
        }
        held
    }

    fn take(&mut self, lock: &Arc<WriterLock>) -> WriterGuard {
        self.last += 1;
        self.woken = None;
        self.holder = Some(Holder {
            number: self.last,
            purpose: Purpose::Write,
        });
        WriterGuard {
            lock: Arc::clone(lock),
            number: self.last,
        }
    }

    /// Chooses the longest waiter that is polled, if the lock is free, and returns its waker.
    fn next_waker(&mut self) -> Option<Waker> {
        if self.is_held() {
            return None;
        }
        let next = self.waiters.iter_mut().find(|waiter| !waiter.unpolled)?;
        next.unpolled = true;
        self.woken = Some((next.number, Instant::now()));
        next.waker.take()
    }
}

/// An attempt to take the lock, with its entry among the waiters.
struct Acquire<'l> {
    lock: &'l Arc<WriterLock>,
    number: u64,
    closing: bool,
}

impl<'l> Acquire<'l> {
    fn new(lock: &'l Arc<WriterLock>, closing: bool, goes_first: bool) -> Self {
        let mut state = lock.state();
        state.last += 1;
        let number = state.last;
        let position = if goes_first { 0 } else { state.waiters.len() };
        state.waiters.insert(
            position,
            Waiter {
                number,
                waker: None,
                unpolled: false,
            },
        );
        drop(state);
        Self {
            lock,
            number,
            closing,
        }
    }

    async fn wait(self) -> Result<WriterGuard> {
        loop {
            if let Ok(guard) = timeout(RECHECK, poll_fn(|cx| self.poll(cx))).await {
                return guard;
            }
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Result<WriterGuard>> {
        let mut state = self.lock.state();
        if state.closed && !self.closing {
            return Poll::Ready(Err(Error::store_closed()));
        }
        let is_next = state.woken.is_some_and(|(number, _)| number == self.number);
        if state.is_free() || is_next && !state.is_held() {
            state.waiters.retain(|waiter| waiter.number != self.number);
            return Poll::Ready(Ok(state.take(self.lock)));
        }
        let mut waiters = state.waiters.iter_mut();
        if let Some(waiter) = waiters.find(|waiter| waiter.number == self.number) {
            waiter.unpolled = false;
            waiter.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Acquire<'_> {
    fn drop(&mut self) {
        let mut state = self.lock.state();
        state.waiters.retain(|waiter| waiter.number != self.number);
        if state.woken.is_some_and(|(number, _)| number == self.number) {
            state.woken = None;
            wake_next(state);
        }
    }
}

/// The held lock. Dropping it wakes the next waiter.
pub(crate) struct WriterGuard {
    lock: Arc<WriterLock>,
    number: u64,
}

impl WriterGuard {
    /// Returns the connection that writes. It must not be held across an await.
    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        // The next begin rolls back a transaction that a panic has left open.
        locked(&self.lock.writer)
    }

    pub(crate) fn is_held(&self) -> bool {
        self.lock
            .state()
            .holder
            .as_ref()
            .is_some_and(|holder| holder.number == self.number)
    }

    /// Marks the lock as held for a transaction that is being begun.
    pub(crate) fn set_beginning(&self, begin: Arc<PendingBegin>) {
        self.set(Purpose::Begin(begin));
    }

    /// Marks the lock as held for an open transaction.
    pub(crate) fn set_open(&self) {
        self.set(Purpose::Transaction);
    }

    /// Marks the lock as held for a transaction that is being ended.
    pub(crate) fn set_ending(&self) {
        self.set(Purpose::End(Instant::now()));
    }

    fn set(&self, purpose: Purpose) {
        let mut state = self.lock.state();
        let holder = state.holder.as_mut();
        if let Some(holder) = holder.filter(|holder| holder.number == self.number) {
            holder.purpose = purpose;
        }
    }
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut state = self.lock.state();
        let holder = state.holder.as_ref();
        if holder.is_some_and(|holder| holder.number == self.number) {
            state.holder = None;
            wake_next(state);
        }
    }
}

/// Wakes the next waiter after the state is unlocked.
fn wake_next(mut state: MutexGuard<'_, State>) {
    let next = state.next_waker();
    drop(state);
    if let Some(next) = next {
        next.wake();
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
