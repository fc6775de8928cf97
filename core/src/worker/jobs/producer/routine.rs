//! Keeping the checks of many idle queues from taking the application's connections.
//!
//! A *check* is a claim and, if that finds nothing, a call to `next_ready`. A check is
//! *routine* if neither a wake nor a due job prompted it: the first check, and those that follow a
//! [poll](crate::engine::Queues::watch_queue). Routine checks come for many queues at
//! once, so they wait for one of the store's [permits](RoutinePermits).
//!
//! # Invariants
//!
//! - At most four routine statements run at once, however many queues there are.
//! - After [`MAX_WAIT`], a check can use a second kind of permit, so a stuck queue can't hold up the others.
//! - A backlog doesn't wait behind idle queues, and a wake or a due job ends the wait at once.

use std::pin::pin;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};

use crate::engine::Engine;
use crate::store::Store;
use crate::store::routine_permits::RoutinePermits;

/// Enough for twenty queues at 5 ms a statement. Engines poll early by a twentieth of the re-read interval,
/// which by default is this long, so the wait doesn't make a job late.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// A routine check in progress.
pub(super) struct RoutineCheck {
    late_at: Instant,
    /// When the queue's next known job is due.
    due_at: Option<Instant>,
    /// Completes if the queue may have a backlog. Only set for the first check.
    watch: Option<BoxFuture<'static, ()>>,
    has_backlog: bool,
}

impl RoutineCheck {
    /// Begins a worker's first check of a queue.
    pub(super) fn first(engine: &impl Engine, watch: BoxFuture<'static, ()>) -> Self {
        Self::new(engine, None, Some(watch))
    }

    /// Begins a check after a poll.
    pub(super) fn after_poll(engine: &impl Engine, due_at: Instant) -> Self {
        Self::new(engine, Some(due_at), None)
    }

    fn new(
        engine: &impl Engine,
        due_at: Option<Instant>,
        watch: Option<BoxFuture<'static, ()>>,
    ) -> Self {
        Self {
            late_at: Instant::now() + MAX_WAIT.min(engine.reread_interval() / 20),
            due_at,
            watch,
            has_backlog: false,
        }
    }

    /// Waits for a permit. Returns `None` if the statement must go ahead without one.
    pub(super) async fn permit<'s, E: Engine>(
        &mut self,
        store: &'s Store<E>,
    ) -> Option<SemaphorePermit<'s>> {
        let RoutinePermits { any, late, backlog } = store.routine_permits();
        let if_late = async {
            sleep_until(self.late_at).await;
            late.acquire().await
        };
        let if_backlog = async {
            if OptionFuture::from(self.watch.as_mut()).await.is_some() {
                (self.watch, self.has_backlog) = (None, true);
            }
            OptionFuture::from(self.has_backlog.then(|| backlog.acquire())).await
        };
        tokio::select! {
            biased;
            permit = any.acquire() => permit.ok(),
            Some(permit) = if_backlog => permit.ok(),
            permit = if_late => permit.ok(),
            Some(()) = OptionFuture::from(self.due_at.map(sleep_until)) => None,
        }
    }
}

/// Awaits `wait`, but returns the permit after [`MAX_WAIT`], because other queues may not have to wait.
pub(super) async fn return_if_slow<T>(
    permit: &mut Option<SemaphorePermit<'_>>,
    wait: impl Future<Output = T>,
) -> T {
    let mut wait = pin!(wait);
    if permit.is_some() {
        if let Ok(done) = timeout(MAX_WAIT, &mut wait).await {
            return done;
        }
        *permit = None;
    }
    wait.await
}
