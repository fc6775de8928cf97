//! The in-process lock that lets one writer at a time use the database.
//!
//! SQLite allows only one writer, so a store's writers queue here before they ask for SQLite's own
//! write lock. An ordinary fair mutex hands ownership to the next waiter. But the application can
//! keep a future alive without polling it, and such a future would then block every other writer.
//!
//! This lock is never handed over. Releasing it wakes the first waiter and reserves the lock for
//! [`STALL_TIMEOUT`]. If the waiter doesn't take it in that time, any writer may. The waiter keeps
//! its place in the queue, but is skipped until it is polled again.
//!
//! Beginning or ending a transaction takes several polls, so a future can also stall while it holds
//! the lock. Other writers can revoke the lock in those two phases; see [`Phase`].
//!
//! # Invariants
//!
//! - A waiter only acquires the lock while it is being polled.
//! - The lock is never revoked from a synchronous write or an open transaction.
//! - Each acquisition has a unique id, so a revoked guard can't release a later holder's lock.
//!
//! See `docs/decisions/sqlite.md`.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use alkstore::engine::{Rechecks, locked};
use alkstore::{Error, Result};
use rusqlite::Connection;
use tokio::time::timeout;

use crate::begin::PendingBegin;

#[cfg(test)]
mod tests;

/// How long an unpolled future may delay other writers before they overtake it. A task
/// that is still running is normally polled well within this time, so the lock stays fair.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_millis(5);
/// How often waiters check the lock themselves, because nothing wakes them when [`STALL_TIMEOUT`]
/// runs out.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Where a writer joins the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Before all others, so that leases don't expire behind a backlog of other writes.
    LeaseRenewal,
    /// At the back.
    Normal,
}

/// A waiter's priority and id, which order the queue.
type Place = (Priority, u64);

/// The write connection, or `None` once the database is closed.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    pub(crate) connection: Option<Connection>,
}

/// The write connection and the queue of writers waiting for it.
pub(crate) struct WriterLock {
    state: Mutex<State>,
    writer: Mutex<Writer>,
    rechecks: Rechecks,
}

#[derive(Default)]
struct State {
    holder: Option<Holder>,
    /// The store is closing: only [`WriterLock::close`] can still take the lock.
    closed: bool,
    reservation: Option<Reservation>,
    waiters: BTreeMap<Place, Waiter>,
    /// New transactions wait until this time. See [`WriterLock::delay_transactions`].
    transactions_delayed_until: Option<Instant>,
    /// How long all previous holders had the lock.
    held: Duration,
    /// The last id assigned to a waiter or holder.
    last_id: u64,
}

/// Keeps the free lock for a woken waiter. Without it, a task that writes in a loop would take the
/// lock again before any waiter was polled.
#[derive(Clone, Copy)]
struct Reservation {
    waiter_id: u64,
    woken_at: Instant,
}

struct Holder {
    id: u64,
    since: Instant,
    phase: Phase,
}

/// What the holder is doing, which determines whether the lock can be revoked.
enum Phase {
    /// A synchronous write or checkpoint. It never awaits, so it is never revoked.
    Write,
    /// Beginning a transaction. Revoked if the caller stops polling.
    Begin(Arc<PendingBegin>),
    /// An open transaction. Never revoked.
    Transaction,
    /// Committing or rolling back since the given time. Revoked after [`STALL_TIMEOUT`]: sqlx's
    /// thread finishes without further polls, and SQLite's own lock excludes other writers until it
    /// does.
    CommitOrRollback(Instant),
}

struct Waiter {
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
            rechecks: Rechecks::default(),
        }
    }

    /// Takes the lock if it is free and doing so only overtakes unpolled waiters.
    pub(crate) fn try_lock(self: &Arc<Self>) -> Option<WriterGuard> {
        let mut state = self.state();
        let has_active_waiter = state.waiters.values().any(|waiter| !waiter.unpolled);
        if has_active_waiter || state.closed || !state.is_free() {
            return None;
        }
        Some(state.grant(self))
    }

    /// Returns how long the lock has been held in total, not counting the current holder.
    pub(crate) fn total_held(&self) -> Duration {
        self.state().held
    }

    /// Waits for the lock, and fails once the store is closed.
    pub(crate) async fn lock(self: &Arc<Self>, priority: Priority) -> Result<WriterGuard> {
        match self.try_lock() {
            Some(guard) => Ok(guard),
            None => Acquire::new(self, priority).wait().await,
        }
    }

    /// Fails all current and future waiters, then takes the lock for the last time.
    pub(crate) async fn close(self: &Arc<Self>) -> Result<WriterGuard> {
        let mut acquire = Acquire::new(self, Priority::Normal);
        acquire.closing = true;
        let wakers: Vec<_> = {
            let mut state = self.state();
            state.closed = true;
            let waiters = state.waiters.values_mut();
            waiters.filter_map(|waiter| waiter.waker.take()).collect()
        };
        wakers.into_iter().for_each(Waker::wake);
        acquire.wait().await
    }

    /// Waits for the lock on a thread without a runtime.
    pub(crate) fn lock_blocking(self: &Arc<Self>) -> Result<WriterGuard> {
        let acquire = Acquire::new(self, Priority::Normal);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Poll::Ready(guard) = acquire.poll(&Context::from_waker(&waker)) {
                return guard;
            }
            thread::park_timeout(RECHECK_INTERVAL);
        }
    }

    /// Delays this store's next transaction by `delay`, so that short writes and other processes
    /// can get SQLite's write lock. `Backend::begin` enforces the delay.
    pub(crate) fn delay_transactions(&self, delay: Duration) {
        let mut state = self.state();
        state.transactions_delayed_until = state
            .transactions_delayed_until
            .max(Some(Instant::now() + delay));
    }

    /// Returns what remains of the delay requested by [`WriterLock::delay_transactions`].
    pub(crate) fn transaction_delay(&self) -> Option<Duration> {
        self.state()
            .transactions_delayed_until?
            .checked_duration_since(Instant::now())
    }

    /// Returns whether the holder is a transaction, including one that is beginning or ending.
    pub(crate) fn is_held_by_tx(&self) -> bool {
        let state = self.state();
        let holder = state.holder.as_ref();
        holder.is_some_and(|holder| !matches!(holder.phase, Phase::Write))
    }

    /// Borrows the write connection between two writes, without queueing for the lock. Blocks
    /// briefly, and returns `None` if the connection stays busy.
    pub(crate) fn borrow_writer(&self) -> Option<MutexGuard<'_, Writer>> {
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
        let has_expired = |reservation: Reservation| reservation.woken_at.elapsed() > STALL_TIMEOUT;
        !self.check_holder() && self.reservation.is_none_or(has_expired)
    }

    fn is_reserved_for(&self, waiter_id: u64) -> bool {
        self.reservation
            .is_some_and(|reservation| reservation.waiter_id == waiter_id)
    }

    fn is_held_by(&self, id: u64) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.id == id)
    }

    /// Revokes the lock if the holder has stalled. Returns whether the lock is still held.
    fn check_holder(&mut self) -> bool {
        let held = match self.holder.as_ref().map(|holder| &holder.phase) {
            None => false,
            Some(Phase::Write | Phase::Transaction) => true,
            Some(Phase::Begin(begin)) => !begin.cancel_if_stalled(),
            Some(Phase::CommitOrRollback(since)) => since.elapsed() <= STALL_TIMEOUT,
        };
        if !held {
            self.release();
        }
        held
    }

    fn release(&mut self) {
        if let Some(holder) = self.holder.take() {
            self.held += holder.since.elapsed();
        }
    }

    fn grant(&mut self, lock: &Arc<WriterLock>) -> WriterGuard {
        self.last_id += 1;
        self.reservation = None;
        self.holder = Some(Holder {
            id: self.last_id,
            since: Instant::now(),
            phase: Phase::Write,
        });
        WriterGuard {
            lock: Arc::clone(lock),
            id: self.last_id,
            held_before: self.held,
        }
    }

    /// If the lock isn't held, reserves it for the first responsive waiter and returns the waker.
    fn reserve_for_next_waiter(&mut self) -> Option<Waker> {
        if self.check_holder() {
            return None;
        }
        let (&(_, waiter_id), next) = self
            .waiters
            .iter_mut()
            .find(|(_, waiter)| !waiter.unpolled)?;
        next.unpolled = true;
        self.reservation = Some(Reservation {
            waiter_id,
            woken_at: Instant::now(),
        });
        next.waker.take()
    }
}

/// A place in the queue of waiters. Dropping it leaves the queue and passes on any reservation.
struct Acquire<'l> {
    lock: &'l Arc<WriterLock>,
    priority: Priority,
    id: u64,
    /// Set by [`WriterLock::close`], the only waiter that may take a closed lock.
    closing: bool,
}

impl<'l> Acquire<'l> {
    fn new(lock: &'l Arc<WriterLock>, priority: Priority) -> Self {
        let mut state = lock.state();
        state.last_id += 1;
        let id = state.last_id;
        let waiter = Waiter {
            waker: None,
            unpolled: false,
        };
        state.waiters.insert((priority, id), waiter);
        drop(state);
        Self {
            lock,
            priority,
            id,
            closing: false,
        }
    }

    async fn wait(self) -> Result<WriterGuard> {
        let mut pause = self.lock.rechecks.pauses(RECHECK_INTERVAL);
        loop {
            if let Ok(guard) = timeout(pause(), poll_fn(|cx| self.poll(cx))).await {
                return guard;
            }
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Result<WriterGuard>> {
        let mut state = self.lock.state();
        if state.closed && !self.closing {
            return Poll::Ready(Err(Error::store_closed()));
        }
        let has_reservation = state.is_reserved_for(self.id);
        if state.is_free() || (has_reservation && !state.check_holder()) {
            state.waiters.remove(&(self.priority, self.id));
            return Poll::Ready(Ok(state.grant(self.lock)));
        }
        if let Some(waiter) = state.waiters.get_mut(&(self.priority, self.id)) {
            waiter.unpolled = false;
            waiter.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Acquire<'_> {
    fn drop(&mut self) {
        let mut state = self.lock.state();
        state.waiters.remove(&(self.priority, self.id));
        if state.is_reserved_for(self.id) {
            // We were woken but won't take the lock. Pass the wake on, or the lock would stay idle
            // until another waiter's next recheck.
            state.reservation = None;
            wake_next(state);
        }
    }
}

/// Holds the writer lock, unless it has been revoked. Dropping the guard wakes the next waiter.
pub(crate) struct WriterGuard {
    lock: Arc<WriterLock>,
    id: u64,
    /// How long all previous holders had the lock.
    pub(crate) held_before: Duration,
}

impl WriterGuard {
    /// Borrows the write connection. Don't hold the result across an await.
    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        // Poisoning is harmless: the next write rolls back any transaction left open by a panic.
        locked(&self.lock.writer)
    }

    /// Returns `false` if another writer has revoked this guard.
    pub(crate) fn is_held(&self) -> bool {
        self.lock.state().is_held_by(self.id)
    }

    /// Lets other writers revoke the lock if `begin` stops being polled.
    pub(crate) fn set_beginning(&self, begin: Arc<PendingBegin>) {
        self.set_phase(Phase::Begin(begin));
    }

    /// Marks the transaction as open, so that the lock can't be revoked.
    pub(crate) fn set_open(&self) {
        self.set_phase(Phase::Transaction);
    }

    /// Marks the start of a commit or rollback. The lock can be revoked after [`STALL_TIMEOUT`].
    pub(crate) fn set_ending(&self) {
        self.set_phase(Phase::CommitOrRollback(Instant::now()));
    }

    fn set_phase(&self, phase: Phase) {
        let mut state = self.lock.state();
        let holder = state.holder.as_mut();
        if let Some(holder) = holder.filter(|holder| holder.id == self.id) {
            holder.phase = phase;
        }
    }
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut state = self.lock.state();
        // If this guard was revoked, the lock may belong to another writer by now.
        if state.is_held_by(self.id) {
            state.release();
            wake_next(state);
        }
    }
}

/// Wakes the next waiter. Unlocks the state first, because a waker can run arbitrary code.
fn wake_next(mut state: MutexGuard<'_, State>) {
    let next = state.reserve_for_next_waiter();
    drop(state);
    if let Some(next) = next {
        next.wake();
    }
}

/// The waker for [`WriterLock::lock_blocking`].
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
