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
use crate::session::SessionLease;
use alkstore::engine::locked;

/// The session with the new transaction, or `None` if another connection holds SQLite's write lock.
pub(crate) type Begun = SqlResult<Option<SessionLease>>;

type Begin = Pin<Box<dyn Future<Output = Begun> + Send>>;

/// An in-flight `BEGIN`. The caller polls it, and waiting writers may cancel it.
pub(crate) struct PendingBegin {
    /// `None` once the future has completed or been cancelled.
    begin: Mutex<Option<Begin>>,
    polls: Arc<Polls>,
    /// How long the caller may take to poll after being woken.
    grace: Duration,
}

/// A waker that forwards to the caller and records the time of the first wake since the last poll.
#[derive(Default)]
struct Polls(Mutex<(Option<Instant>, Option<Waker>)>);

impl PendingBegin {
    pub(crate) fn new(
        begin: impl Future<Output = Begun> + Send + 'static,
        grace: Duration,
    ) -> Self {
        Self {
            begin: Mutex::new(Some(Box::pin(begin))),
            polls: Arc::default(),
            grace,
        }
    }

    /// Drives the future to completion. Returns `None` if another writer cancelled it.
    pub(crate) async fn wait(&self) -> Option<Begun> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Option<Begun>> {
        let mut begin = locked(&self.begin);
        let Some(pending) = begin.as_mut() else {
            return Poll::Ready(None);
        };
        *locked(&self.polls.0) = (None, Some(cx.waker().clone()));
        let waker = Waker::from(Arc::clone(&self.polls));
        let begun = pending.as_mut().poll(&mut Context::from_waker(&waker));
        if begun.is_ready() {
            *begin = None;
        }
        begun.map(Some)
    }

    /// Cancels the future if the caller is late polling it. Returns `true` if it was cancelled.
    pub(crate) fn abandon_if_unpolled(&self) -> bool {
        let woken = locked(&self.polls.0).0;
        if woken.is_none_or(|at| at.elapsed() <= self.grace) {
            return false;
        }
        // If the mutex is taken, the caller is polling right now.
        let begin = self.begin.try_lock();
        begin.is_ok_and(|mut begin| begin.take().is_some())
    }
}

impl Wake for Polls {
    fn wake(self: Arc<Self>) {
        let caller = {
            let mut polls = locked(&self.0);
            polls.0.get_or_insert_with(Instant::now);
            polls.1.take()
        };
        if let Some(caller) = caller {
            caller.wake();
        }
    }
}
