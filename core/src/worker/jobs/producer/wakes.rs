//! Sleeping until the queue may have a ready job.
//!
//! An idle worker asks the engine once when the next job is due or the next lease expires, and sleeps
//! until then or until a wake arrives. It postpones that query while the engine knows that nothing
//! is due, because a wake usually comes first.
//!
//! It only polls while a wake may get lost, and otherwise every two minutes. An engine can
//! [take over](crate::engine::Queues::watch_queue) those polls, to share them among its queues.

use std::future::pending;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::routine::RoutineCheck;
use super::suspend::Clocks;
use crate::backoff::Backoff;
use crate::engine::{Engine, LONGEST_WAIT, Topic};
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::wake::WakeReceiver;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::tracker::{State, Tracker};

/// Even with reliable wakes we look again after this long, in case the database's clock has jumped.
pub(super) const MAX_SLEEP: Duration = Duration::from_secs(120);

/// A busy queue is woken again within this time, which saves asking when its next job is due.
const BUSY_WINDOW: Duration = Duration::from_millis(5);

/// The same, for a queue that claims with each ack. A delayed job can start this much later.
const ACK_WINDOW: Duration = Duration::from_millis(50);

/// After a job has failed, its worker claims the queue's due jobs this much later. If its host is broken, a healthy
/// worker then gets the retry, and the job doesn't use up its attempts.
const HEAD_START: Duration = Duration::from_millis(100);

/// If a limited queue's next job is due this soon after its last one, it is waiting for the rate, not for a retry.
const MAX_RATE_PAUSE: Duration = Duration::from_millis(500);

/// A head start at each opening of a rate wastes most of it. So there, it takes this many failures in a row.
const FAILURES_OF_A_BROKEN_HOST: u32 = 5;

/// When the engine's poll reports that a queue may have work, the queue polls on its own timer for a random
/// time of up to this many re-read intervals. The poll always reports queues with a rate limit, so hundreds
/// of them would otherwise claim at the same moment each time, and delay the claims that find jobs.
const MAX_POLLS_ALONE: u32 = 24;

/// The back-off after a failure to claim or subscribe: quick for a dropped connection, and gentle
/// on a database that is starting up.
pub(super) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(10))
}

pub(super) struct Wakes<'a, E: Engine> {
    tracker: &'a Tracker<E>,
    subscription: Subscription<'a>,
    /// When a wake ended the last idle period, for the latency metric.
    pub(super) woken_at: Option<Instant>,
    /// When a claim last got a job under a limit or a rate.
    pub(super) limited_claim_at: Option<Instant>,
    /// Whether the last idle period ended because a job was due.
    was_due: bool,
    /// Set until a routine check has finished, or its claim has found a job.
    pub(super) routine: Option<RoutineCheck>,
    /// See [`MAX_POLLS_ALONE`].
    polls_alone_until: Instant,
}

enum Subscription<'a> {
    Connecting(BoxFuture<'a, Result<WakeReceiver>>),
    Active(WakeReceiver),
}

impl<'a, E: Engine> Wakes<'a, E> {
    pub(super) fn new(tracker: &'a Tracker<E>) -> Self {
        let topic = Topic::queue(tracker.queue.shared_name());
        Self {
            tracker,
            subscription: Subscription::Connecting(outlined(subscribe(tracker, topic))),
            woken_at: None,
            limited_claim_at: None,
            was_due: false,
            routine: None,
            polls_alone_until: Instant::now(),
        }
    }

    /// Waits for a wake. Subscribing counts as one, because earlier wakes were missed.
    ///
    /// Cancel safe. A wake that arrives while nobody waits is kept for the next call.
    pub(super) async fn recv(&mut self) -> Result<()> {
        match &mut self.subscription {
            Subscription::Active(receiver) => receiver.recv().await.map(drop).ok_or(Error::Closed),
            Subscription::Connecting(connecting) => {
                self.subscription = Subscription::Active(connecting.await?);
                Ok(())
            }
        }
    }

    /// Waits for the permit if `check` is set. A wake ends the wait and clears `check`, because the
    /// queue then probably has a job.
    pub(super) async fn routine_permit(
        &mut self,
        check: &mut Option<RoutineCheck>,
    ) -> Result<Option<SemaphorePermit<'a>>> {
        let Some(routine) = check else {
            return Ok(None);
        };
        let store = &self.tracker.shared.store;
        tokio::select! {
            biased;
            permit = outlined(routine.permit(store)) => return Ok(permit),
            wake = self.recv() => wake?,
        }
        self.woken_at = Some(Instant::now());
        *check = None;
        Ok(None)
    }

    /// Waits for a wake, or until the next job is due.
    ///
    /// With `ends_on_ack`, a queued ack counts as a wake. It doesn't interrupt a query, because
    /// dropping one can cost its connection.
    pub(super) async fn idle(&mut self, ends_on_ack: bool) -> Result<()> {
        let queue = &self.tracker.queue;
        let engine = queue.engine_if_open()?;
        let mut routine = self.routine.take();
        let was_routine = routine.is_some();
        // A job that was due may have been locked, in which case only `next_ready` knows how soon
        // to try again. After a routine claim, a wake is unlikely to come soon, so we ask at once.
        let idle_time = if std::mem::take(&mut self.was_due) || was_routine {
            Duration::ZERO
        } else {
            engine.idle_time(queue.shared_name())
        };
        let is_busy = ends_on_ack && self.tracker.read(State::holds_jobs);
        let window = if is_busy { ACK_WINDOW } else { BUSY_WINDOW };
        let ask_in = idle_time.min(engine.reread_interval()).max(window);
        let mut poll_at = Instant::now() + BUSY_WINDOW + engine.reread_interval();
        if self
            .is_woken_by(Instant::now() + ask_in, ends_on_ack)
            .await?
        {
            return Ok(());
        }
        let permit = self.routine_permit(&mut routine).await?;
        if was_routine && routine.is_none() {
            return Ok(());
        }
        // Counting from the request makes the next claim reach the database just as the job is due.
        let (asked_at, clocks) = (Instant::now(), Clocks::now());
        let due_in = catch_engine_panic(engine.next_ready(queue.shared_name())).await?;
        drop(permit);

        let may_share = asked_at >= self.polls_alone_until;
        let mut watch =
            (may_share.then(|| engine.watch_queue(queue.shared_name(), false))).flatten();
        let max_sleep = watch.as_ref().map_or(MAX_SLEEP, |_| LONGEST_WAIT);
        let mut due_at = asked_at + due_in.unwrap_or(max_sleep).min(max_sleep);
        due_at += self.head_start(due_at);
        loop {
            let is_woken = tokio::select! {
                biased;
                is_woken = self.is_woken_by(due_at.min(poll_at), ends_on_ack) => is_woken?,
                Some(()) = OptionFuture::from(watch.as_mut()) => {
                    let alone = engine.reread_interval().saturating_mul(MAX_POLLS_ALONE).min(MAX_SLEEP);
                    self.polls_alone_until = Instant::now() + alone.mul_f64(1.0 - 0.75 * fastrand::f64());
                    // If jobs are running, the claim may carry their acks, so it must not wait for the permit.
                    let is_routine = !self.tracker.read(State::holds_jobs);
                    self.routine = is_routine.then(|| RoutineCheck::after_poll(engine, due_at));
                    return Ok(());
                }
            };
            let is_subscribed = matches!(self.subscription, Subscription::Active(_));
            let must_poll = !is_subscribed || (watch.is_none() && !engine.hears_all_wakes());
            self.was_due = Instant::now() >= due_at || Clocks::now().has_slept_since(clocks);
            if is_woken || must_poll || self.was_due {
                // Queues that have left the engine's poll make theirs at about the same time.
                let has_due_job = self.was_due && due_in.is_some_and(|time| time <= max_sleep);
                if !(is_woken || may_share || has_due_job || self.tracker.read(State::holds_jobs)) {
                    let known_due_at = asked_at + due_in.unwrap_or(LONGEST_WAIT).min(LONGEST_WAIT);
                    self.routine = Some(RoutineCheck::after_poll(engine, known_due_at));
                }
                return Ok(());
            }
            poll_at = Instant::now() + engine.reread_interval();
        }
    }

    fn head_start(&self, due_at: Instant) -> Duration {
        let awaits_rate = (self.limited_claim_at).is_some_and(|at| due_at < at + MAX_RATE_PAUSE);
        let needed = if awaits_rate {
            FAILURES_OF_A_BROKEN_HOST
        } else {
            1
        };
        match self.tracker.recent_attempts.failures_in_a_row() >= needed {
            true => HEAD_START,
            false => Duration::ZERO,
        }
    }

    async fn is_woken_by(&mut self, deadline: Instant, ends_on_ack: bool) -> Result<bool> {
        let tracker = self.tracker;
        let wake = tokio::select! {
            biased;
            () = tracker.wait_until(State::has_queued_acks), if ends_on_ack => return Ok(true),
            wake = timeout_at(deadline, self.recv()) => wake,
        };
        let Ok(wake) = wake else { return Ok(false) };
        self.woken_at = Some(Instant::now());
        wake.map(|()| true)
    }
}

/// Subscribes to a topic, retrying until it succeeds or the store is closed.
pub(super) async fn subscribe<E: Engine>(
    tracker: &Tracker<E>,
    topic: Topic<'_>,
) -> Result<WakeReceiver> {
    let shared = &tracker.shared;
    let queue = tracker.queue.name();
    let warn = |error: &str| tracing::warn!(%error, queue, "listening failed");
    let mut backoff = backoff();
    while !shared.stop.is_cancelled() {
        let result =
            catch_engine_panic(async { shared.store.engine_if_open()?.listen(topic).await }).await;
        if let Some(receiver) = shared.ok_or_keep_trying(result, &mut backoff, warn).await? {
            return Ok(receiver);
        }
    }
    // Shutdown drops this future.
    pending().await
}
