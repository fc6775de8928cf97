//! The begin of a transaction, which other writers can abandon.
//!
//! A begin needs several polls and holds the writer lock between them, and then SQLite's write
//! lock. If its caller no longer polls it, a waiting writer drops what has begun, which rolls it
//! back. The caller's next poll then begins anew.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use crate::error::SqlResult;
use crate::session::SessionLease;
use alkstore::engine::locked;

/// Result of a begin: `None` if another process holds SQLite's write lock.
pub(crate) type Begun = SqlResult<Option<SessionLease>>;

type Begin = Pin<Box<dyn Future<Output = Begun> + Send>>;

/// A begin that is shared between its caller, which polls it, and the writers that wait for it.
pub(crate) struct PendingBegin {
    /// Empty once the begin has ended or was abandoned.
    begin: Mutex<Option<Begin>>,
    polls: Arc<Polls>,
    /// Time that the caller has for a poll after it was woken.
    grace: Duration,
}

/// Passes wakes on to the caller, and notes since when it has not reacted.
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

    /// Waits for the begin; `None` if another writer abandoned it.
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

    /// Drops the begin if its caller was woken and has not polled it in time; `false` if not.
    pub(crate) fn abandon_if_unpolled(&self) -> bool {
        let woken = locked(&self.polls.0).0;
        if woken.is_none_or(|at| at.elapsed() <= self.grace) {
            return false;
        }
        // A begin that is locked is being polled right now.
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
