//! The thread that flushes the log while there are waiters.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use alkstore::engine::locked;

use super::{Log, Shared, State};

/// The thread exits after this long without work, so that a quiet store has none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds the wait for more commits after an unusually slow flush.
const MAX_GATHER_TIME: Duration = Duration::from_millis(5);

/// Starts the thread. If the system has none to spare, the caller has to flush.
pub(super) fn start(shared: &Arc<Shared>) {
    let for_thread = Arc::clone(shared);
    let subscriber = tracing::dispatcher::get_default(Clone::clone);
    let run =
        move || tracing::dispatcher::with_default(&subscriber, || for_thread.run(IDLE_TIMEOUT));
    let thread = thread::Builder::new().name("alkstore-sqlite-flush".to_owned());
    if thread.spawn(run).is_err() {
        shared.run(Duration::ZERO);
    }
}

impl Shared {
    /// Flushes until there has been no waiter for `idle_timeout`, or the flusher is closed.
    fn run(&self, idle_timeout: Duration) {
        loop {
            let mut state = self.wait_for(1, idle_timeout);
            let Some(position) = state.waiters.back().map(|waiter| waiter.position) else {
                return self.exit(state);
            };
            let log = state.log.take();
            drop(state);

            let started = Instant::now();
            if let Some(Err(reason)) = log.as_ref().map(Log::flush) {
                self.fail(reason);
            }
            let gather_time = (started.elapsed() / 2).min(MAX_GATHER_TIME);
            let mut state = self.lock();
            state.log = log;
            let expected = state.calls;
            self.answer(state, position);

            // Those we have just answered often commit again at once. Without this wait, callers
            // would split into two groups that take turns, and two callers would share nothing.
            drop(self.wait_for(expected, gather_time));
        }
    }

    /// Answers the waiters up to `position` in order. Until that is done, new calls queue behind
    /// them, so that a new listener can't get an earlier notification.
    fn answer<'s>(&'s self, mut state: MutexGuard<'s, State>, position: u64) {
        loop {
            let has_failed = state.failure.is_some();
            let waiters = &state.waiters;
            let count = waiters.partition_point(|waiter| has_failed || waiter.position <= position);
            if count == 0 {
                state.durable = position;
                return;
            }
            let waiters = Vec::from_iter(state.waiters.drain(..count));
            state.calls -= waiters.iter().map(|waiter| waiter.calls).sum::<usize>();
            let oldest = state.waiters.front().map(|waiter| waiter.since);
            self.leases.set_oldest_flush_wait(oldest);
            let results = Vec::from_iter(waiters.iter().map(|_| state.check()));
            drop(state);
            for (waiter, result) in std::iter::zip(waiters, results) {
                (waiter.then)(result);
            }
            state = locked(&self.state);
        }
    }

    /// Waits until there are `calls` or the flusher is closed, up to `limit`.
    fn wait_for(&self, calls: usize, limit: Duration) -> MutexGuard<'_, State> {
        let mut state = locked(&self.state);
        state.wake_at = calls;
        let must_wait = |state: &mut State| state.calls < calls && !state.is_closed;
        let waited = self.changed.wait_timeout_while(state, limit, must_wait);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.wake_at = usize::MAX;
        state
    }

    fn exit<'s>(&'s self, mut state: MutexGuard<'s, State>) {
        if state.is_closed {
            let connections = state.take_connections();
            drop(state);
            drop(connections);
            state = locked(&self.state);
        }
        state.has_thread = false;
        self.changed.notify_all();
    }
}
