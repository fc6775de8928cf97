//! The in-process lock that lets one writer at a time use the database.
//!
//! SQLite allows only one writer, so a store's writers queue here before they ask for SQLite's own
//! write lock. An ordinary fair mutex hands ownership to the next waiter. But the application can
//! keep a future alive without polling it, and such a future would then block every other writer.
//!
//! This lock is never handed over. Releasing it wakes the first waiter and reserves the lock for
//! [`GRACE`]. If the waiter doesn't take it in that time, any writer may. The waiter keeps its
//! place in the queue, but is skipped until it is polled again.
//!
//! Beginning or ending a transaction takes several polls, so a future can also stall while it holds
//! the lock. Other writers can revoke the lock in those two phases; see [`Purpose`].
//!
//! # Invariants
//!
//! - A waiter only acquires the lock while it is being polled.
//! - The lock is never revoked from a synchronous write or an open transaction.
//! - Each acquisition has a unique number, so a revoked guard can't release a later holder's lock.
//!
//! See `docs/decisions/sqlite.md`.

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

/// How long an unpolled future may delay other writers before they go ahead of it.
pub(crate) const GRACE: Duration = Duration::from_millis(5);
/// How often waiters check the lock themselves, because nothing wakes them when [`GRACE`] runs out.
const RECHECK: Duration = Duration::from_millis(10);

/// The write connection and the queue of writers waiting for it.
pub(crate) struct WriterLock {
    state: Mutex<State>,
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct State {
    holder: Option<Holder>,
    /// The store is closing: only [`WriterLock::close`] can still take the lock.
    closed: bool,
    /// The waiter that the lock is reserved for, and when it was woken.
    woken: Option<(u64, Instant)>,
    waiters: VecDeque<Waiter>,
    /// New transactions wait until this time. See [`WriterLock::leave_gap`].
    gap_until: Option<Instant>,
    /// The last number assigned to a waiter or holder.
    last: u64,
}

struct Holder {
    number: u64,
    purpose: Purpose,
}

/// What the holder is doing, which determines whether the lock can be revoked.
enum Purpose {
    /// A synchronous write or checkpoint. It never awaits, so it is never revoked.
    Write,
    /// Beginning a transaction. Revoked if the caller stops polling.
    Begin(Arc<PendingBegin>),
    /// An open transaction. Never revoked.
    Transaction,
    /// Committing or rolling back since the given time. Revoked after [`GRACE`]: sqlx's thread
    /// finishes without further polls, and SQLite's own lock excludes other writers until it does.
    End(Instant),
}

struct Waiter {
    number: u64,
    waker: Option<Waker>,
    /// Set from when the waiter is woken until its next poll. Other writers skip such a waiter once
    /// its reservation has run out.
    unpolled: bool,
}

impl WriterLock {
    pub(crate) fn new(writer: Writer) -> Self {
        Self {
            state: Mutex::default(),
            writer: Mutex::new(writer),
        }
    }

    /// Takes the lock if it is free and doing so only overtakes unpolled waiters.
    pub(crate) fn try_lock(self: &Arc<Self>) -> Option<WriterGuard> {
        let mut state = self.state();
        let first = state.waiters.iter().all(|waiter| waiter.unpolled);
        (first && !state.closed && state.is_free()).then(|| state.take(self))
    }

    /// Waits for the lock, and fails once the store is closed. Lease renewals set `goes_first` to
    /// join the front of the queue.
    pub(crate) async fn lock(self: &Arc<Self>, goes_first: bool) -> Result<WriterGuard> {
        match self.try_lock() {
            Some(guard) => Ok(guard),
            None => Acquire::new(self, false, goes_first).wait().await,
        }
    }

    /// Fails all current and future waiters, then takes the lock for the last time.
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

    /// Delays this store's next transaction by `time`, so that short writes and other processes can
    /// get SQLite's write lock. `Backend::begin` enforces the delay.
    pub(crate) fn leave_gap(&self, time: Duration) {
        let mut state = self.state();
        state.gap_until = state.gap_until.max(Some(Instant::now() + time));
    }

    /// Returns what remains of the delay requested by [`WriterLock::leave_gap`].
    pub(crate) fn gap(&self) -> Option<Duration> {
        self.state()
            .gap_until?
            .checked_duration_since(Instant::now())
    }

    /// Returns whether the holder is a transaction, including one that is beginning or ending.
    pub(crate) fn is_held_by_tx(&self) -> bool {
        let state = self.state();
        let holder = state.holder.as_ref();
        holder.is_some_and(|holder| !matches!(holder.purpose, Purpose::Write))
    }

    /// Borrows the write connection between two writes, without queueing for the lock. Blocks
    /// briefly, and returns `None` if the connection stays busy.
    pub(crate) fn inspect(&self) -> Option<MutexGuard<'_, Writer>> {
        /// Adds up to at least 1 ms, which is many times as long as a typical write.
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
    /// Returns whether the lock is neither held nor reserved for a woken waiter.
    fn is_free(&mut self) -> bool {
        !self.is_held() && self.woken.is_none_or(|(_, at)| at.elapsed() > GRACE)
    }

    /// Returns whether the lock is held, after revoking it from a holder that has stalled.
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

    /// If the lock isn't held, reserves it for the first responsive waiter and returns the waker.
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

/// A place in the queue of waiters. Dropping it leaves the queue and passes on any reservation.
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

/// Holds the writer lock, unless it has been revoked. Dropping the guard wakes the next waiter.
pub(crate) struct WriterGuard {
    lock: Arc<WriterLock>,
    number: u64,
}

impl WriterGuard {
    /// Borrows the write connection. Don't hold the result across an await.
    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        // Poisoning is harmless: the next write rolls back any transaction left open by a panic.
        locked(&self.lock.writer)
    }

    /// Returns `false` if another writer has revoked this guard.
    pub(crate) fn is_held(&self) -> bool {
        self.lock
            .state()
            .holder
            .as_ref()
            .is_some_and(|holder| holder.number == self.number)
    }

    /// Lets other writers revoke the lock if `begin` stops being polled.
    pub(crate) fn set_beginning(&self, begin: Arc<PendingBegin>) {
        self.set(Purpose::Begin(begin));
    }

    /// Marks the transaction as open, so that the lock can't be revoked.
    pub(crate) fn set_open(&self) {
        self.set(Purpose::Transaction);
    }

    /// Marks the start of a commit or rollback. The lock can be revoked after [`GRACE`].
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

/// Unlocks the state, then wakes the next waiter.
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
