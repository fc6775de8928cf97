//! Beginning a transaction in a way that other writers can cancel.
//!
//! `BEGIN` runs on sqlx's thread and takes several polls. Between polls the caller holds the writer
//! lock, and eventually SQLite's write lock, so a caller that stopped polling would block all
//! writes.
//!
//! The future therefore lives in a [`PendingBegin`] that is shared with the writer lock. If the
//! caller is woken and doesn't poll in time, a waiting writer drops the future, which rolls the
//! transaction back. The caller starts over on its next poll. See `docs/decisions/sqlite.md`.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use crate::error::SqlResult;
use crate::session::SessionGuard;
use alkstore::engine::locked;

/// The session with the new transaction, or `None` if another connection holds SQLite's write lock.
pub(crate) type BeginResult = SqlResult<Option<SessionGuard>>;

type BeginFuture = Pin<Box<dyn Future<Output = BeginResult> + Send>>;

/// An in-flight `BEGIN`. The caller polls it, and waiting writers may cancel it.
pub(crate) struct PendingBegin {
    /// `None` once the future has completed or been cancelled.
    begin: Mutex<Option<BeginFuture>>,
    waker: Arc<TrackingWaker>,
    /// How long the caller may take to poll after being woken.
    stall_timeout: Duration,
}

/// A waker that forwards to the caller and records the time of the first wake since the last poll.
#[derive(Default)]
struct TrackingWaker(Mutex<WakeState>);

#[derive(Default)]
struct WakeState {
    /// `None` while the future is waiting for sqlx, which doesn't count against the caller.
    woken_at: Option<Instant>,
    caller: Option<Waker>,
}

impl PendingBegin {
    pub(crate) fn new(
        begin: impl Future<Output = BeginResult> + Send + 'static,
        stall_timeout: Duration,
    ) -> Self {
        Self {
            begin: Mutex::new(Some(Box::pin(begin))),
            waker: Arc::default(),
            stall_timeout,
        }
    }

    /// Drives the future to completion. Returns `None` if another writer cancelled it.
    pub(crate) async fn wait(&self) -> Option<BeginResult> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Option<BeginResult>> {
        let mut begin = locked(&self.begin);
        let Some(pending) = begin.as_mut() else {
            return Poll::Ready(None);
        };
        // Reset this before polling. Doing it afterwards could erase a wake from sqlx's thread.
        *locked(&self.waker.0) = WakeState {
            woken_at: None,
            caller: Some(cx.waker().clone()),
        };
        let waker = Waker::from(Arc::clone(&self.waker));
        let result = pending.as_mut().poll(&mut Context::from_waker(&waker));
        if result.is_ready() {
            *begin = None;
        }
        result.map(Some)
    }

    /// Cancels the future if the caller is late polling it. Returns `true` if it was cancelled.
    pub(crate) fn cancel_if_stalled(&self) -> bool {
        let woken_at = locked(&self.waker.0).woken_at;
        if woken_at.is_none_or(|at| at.elapsed() <= self.stall_timeout) {
            return false;
        }
        // If the mutex is taken, the caller is polling right now.
        let begin = self.begin.try_lock();
        begin.is_ok_and(|mut begin| begin.take().is_some())
    }
}

impl Wake for TrackingWaker {
    fn wake(self: Arc<Self>) {
        let caller = {
            let mut state = locked(&self.0);
            state.woken_at.get_or_insert_with(Instant::now);
            state.caller.take()
        };
        if let Some(caller) = caller {
            caller.wake();
        }
    }
}
