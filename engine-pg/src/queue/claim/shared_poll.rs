//! Polling many idle queues with one statement.
//!
//! Queues that poll at the same moment wait briefly for each other, and one statement checks them
//! all. Only the queues that may have work go on to claim. There are two ways to get here:
//!
//! - With `LISTEN`, idle workers leave their polls for lost wakes to [`Postgres::poll_while_idle`].
//! - Without it, a timer wakes all workers at once, and their claims
//!   [join a poll](Postgres::is_idle_by_shared_poll) if the queue was empty last time.
//!
//! The poll must agree with the claims. See the checklist in [`super`].
//!
//! # Invariants
//!
//! - The statement starts after every queue that it answers has joined, so none misses an earlier commit.
//! - A queue only counts as idle if it is empty, and has no group check or expiring job.
//! - After an error or a slow poll, and while an old snapshot is held, each queue claims on its own.

use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Duration;

use alkstore::engine::{Scope, locked};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::statements::CLAIMING;
use crate::Postgres;
use crate::sql::{NOW, get};
use crate::statement::{Statement, arguments};

/// Claims this soon after the timer were probably prompted by it. Other claims usually follow a
/// local enqueue, and would only be delayed by a poll.
const AFTER_TIMER: Duration = Duration::from_millis(50);

/// The poll starts once no queue has joined it for this long.
const GATHER_TIME: Duration = Duration::from_millis(2);

/// If the poll takes longer than this, its queues claim separately.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct SharedPoll {
    /// The queues that are waiting for the next poll.
    waiters: Mutex<Vec<Waiter>>,
    /// All queues count their intervals from here, so that their polls coincide.
    origin: Instant,
    /// The fraction of each interval after which we poll. That leaves time for the claims that follow, which
    /// wait for each other. Each store picks its own fraction, or the same host would always poll first.
    fraction: f64,
}

impl Default for SharedPoll {
    fn default() -> Self {
        Self {
            waiters: Mutex::default(),
            origin: Instant::now(),
            fraction: 0.95 - fastrand::f64() / 20.0,
        }
    }
}

#[derive(Debug)]
struct Waiter {
    queue: String,
    /// The queue doesn't count as idle if a job becomes due or a lease expires within this time.
    lookahead: Duration,
    /// Dropped without a message if the queue needs a claim of its own.
    is_idle: oneshot::Sender<()>,
}

/// Selects those of `$queues` that are quiet and empty, and will stay so for `$seconds`.
pub(super) fn statement(schema: &str) -> Statement {
    let text = format!(
        "SELECT name FROM unnest($queues::text[]) AS name
        WHERE NOT EXISTS (SELECT FROM {schema}.claim_quiet({NOW} + $seconds, name, NULL, 0, 0, false, NULL, NULL))"
    );
    Statement::new(CLAIMING, "clock_offset, queues, seconds", text).allow_reserved()
}

impl Postgres {
    /// Returns `true` if a shared poll has shown that a claim would find nothing.
    pub(super) async fn is_idle_by_shared_poll(&self, queue: &str) -> bool {
        self.inner().listener.timer_fired_within(AFTER_TIMER)
            && self.stays_idle(queue, Duration::ZERO).await
    }

    pub(crate) fn watch_by_shared_poll(
        &self,
        queue: &str,
        is_starting: bool,
    ) -> Option<BoxFuture<'static, ()>> {
        if !self.inner().listener.is_enabled() || self.saw_old_snapshot(queue) {
            return None;
        }
        let (engine, queue) = (self.clone(), queue.to_owned());
        Some(Box::pin(async move {
            // This stands in for `next_ready`, so it looks as far ahead as the first round.
            let round = engine.inner().settings.thresholds.max_poll_interval;
            if !is_starting || engine.stays_idle(&queue, round).await {
                engine.poll_while_idle(&queue).await;
            }
        }))
    }

    /// Waits until the queue may have work that no wake has announced.
    ///
    /// While a wake may get lost, this polls at every *tick* of the re-read interval. Otherwise it
    /// polls once per *round* of about two minutes. Each poll looks ahead to the next one, so that
    /// delayed jobs, retries and expiring leases are found before they are due.
    async fn poll_while_idle(&self, queue: &str) {
        let inner = self.inner();
        let SharedPoll {
            origin, fraction, ..
        } = inner.features.shared_poll;
        let longest = inner.settings.thresholds.max_poll_interval;
        let shortened = |interval: Duration| interval.mul_f64(fraction);
        let tick = shortened(inner.settings.reread_interval.min(longest));
        let ticks_per_round = shortened(longest).as_nanos() / tick.as_nanos();
        let round = || origin.elapsed().as_nanos() / tick.as_nanos() / ticks_per_round;
        // The round whose delayed work we already know about. At first that is the current round,
        // because the worker has just called `next_ready`.
        let mut covered_round = Some(round());
        loop {
            let since_tick = origin.elapsed().as_nanos() % tick.as_nanos();
            sleep(tick - Duration::from_nanos(since_tick.try_into().unwrap_or(0))).await;
            // While a wake may get lost, polls look only one tick ahead, and reset `covered_round`.
            // So once wakes are reliable again, another poll looks ahead to the next round.
            let this_round = inner.listener.hears_all().then(round);
            if this_round.is_some() && this_round == covered_round {
                continue;
            }
            // Claims normally start the surveys that find dead tuples, but an idle queue makes none.
            self.spawn_survey_if_due(queue);
            let lookahead = this_round.map_or(tick, |_| longest);
            if !self.stays_idle(queue, lookahead).await {
                return;
            }
            covered_round = this_round;
        }
    }

    /// Joins the next poll. Returns `true` if the queue has no work until `lookahead` has passed.
    async fn stays_idle(&self, queue: &str, lookahead: Duration) -> bool {
        let inner = self.inner();
        // The poll has no watermarks, so an old snapshot would slow it down for every queue.
        if self.saw_old_snapshot(queue) {
            return false;
        }
        let Ok(background) = inner.pool.background.spawner() else {
            return false;
        };
        let (is_idle, reply) = oneshot::channel();
        let is_first = {
            let mut waiters = locked(&inner.features.shared_poll.waiters);
            waiters.push(Waiter {
                queue: queue.to_owned(),
                lookahead,
                is_idle,
            });
            waiters.len() == 1
        };
        if is_first {
            background.spawn(self.clone().run_shared_poll());
        }
        matches!(timeout(MAX_WAIT, reply).await, Ok(Ok(())))
    }

    async fn run_shared_poll(self) {
        let inner = self.inner();
        let waiters = inner.features.shared_poll.gather().await;
        let lookahead = waiters.iter().map(|waiter| waiter.lookahead).max();
        let lookahead = lookahead.unwrap_or_default();
        // Without a lookahead, a single queue's own claim is just as cheap.
        if waiters.len() == 1 && lookahead.is_zero() {
            return;
        }
        let queues = Vec::from_iter(waiters.iter().map(|waiter| waiter.queue.as_str()));
        let statement = &self.sql().claims.shared_poll;
        let seconds = i64::try_from(lookahead.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let arguments = || arguments![inner.arguments(); queues = &queues, seconds];
        let started = Instant::now();
        let idle = inner.read(Scope::AutoCommit, statement, arguments, |row| {
            get(row, "name")
        });
        // After an error, each queue's own claim reports the problem.
        let idle = HashSet::<String>::from_iter(idle.await.unwrap_or_default());
        let time_per_queue = started.elapsed() / u32::try_from(waiters.len()).unwrap_or(u32::MAX);
        for waiter in waiters {
            if idle.contains(&waiter.queue) {
                inner
                    .features
                    .watermarks
                    .record_poll(&waiter.queue, time_per_queue);
                waiter.is_idle.send(()).ok();
            }
        }
    }
}

impl SharedPoll {
    async fn gather(&self) -> Vec<Waiter> {
        let started = Instant::now();
        loop {
            let before = locked(&self.waiters).len();
            sleep(GATHER_TIME).await;
            let mut waiters = locked(&self.waiters);
            if waiters.len() == before || started.elapsed() > AFTER_TIMER {
                return std::mem::take(&mut waiters);
            }
        }
    }
}
