//! Running a stream consumer.
//!
//! A consumer must process events in order, although every process may run an [`Instance`] of it.
//! Each instance reads from the saved offset and forms a [`Chunk`], which is the event or batch
//! that one commit covers. The commit advances the offset with a compare-and-set. An instance that
//! loses this race reads again from the new offset.
//!
//! [`chunk`] calls the handler and commits, [`batch`] groups events, [`retry`] handles failures and
//! [`count`] persists attempt counts. [`report`] stores errors for operators, and [`deletion`] stops a deleted consumer. After a crash,
//! [`suspect_events`](super::suspect_events) keeps events from using up each other's attempts. [`drain`] replaces the
//! main loop in tests, [`start`] implements `start_at_end`, and [`forward`] implements `by_key` consumers. See
//! "Stream consumers" in `docs/decisions/workers.md`.
//!
//! # Invariants
//!
//! - A chunk commits only if the saved offset is still the one it started from.
//! - A `handle_tx` handler runs with the offset locked, and its writes commit with the offset.
//! - A `handle` handler runs only in the instance that holds the consumer's named lock.

mod batch;
mod chunk;
mod count;
mod deletion;
pub(crate) mod drain;
pub(crate) mod forward;
mod options;
mod pulse;
mod report;
mod retry;
pub(crate) mod start;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::timeout;

use super::{Shared, catch_engine_panic};
use crate::backoff::Backoff;
use crate::engine::{Engine, EventId, StreamEvent};
use crate::error::{Error, Result};
use crate::name;
use crate::outlined::outlined;
use crate::stop::StopToken;
use crate::stream::Stream;
use crate::wake::WakeReceiver;
use crate::worker::shared::Loop;
use batch::Pending;
use chunk::Chunk;
use count::AttemptCount;
use deletion::{DeletionWatch, Standby};
use retry::Handled;

pub(crate) use chunk::{LastSave, Process, for_batches, for_events};
pub(crate) use options::Rules;
pub use options::SkippedEvent;
pub(crate) use pulse::Pulse;

/// Bounds of the backoff after a failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long shutdown waits to refund an interrupted attempt, and then to release the lock.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an instance may be unresponsive before another takes over. This is the lease of a
/// handler's transaction, or of the lock that elects a non-transactional consumer's active instance.
const LEASE_S: i64 = 15;
/// How often standby instances try to take the lock.
const STANDBY_INTERVAL: Duration = Duration::from_millis(900);

/// A consumer with its handler.
pub(crate) struct ConsumerPart<E: Engine> {
    pub(crate) stream: Stream<E>,
    pub(crate) consumer: String,
    pub(crate) rules: Rules,
    /// Whether a new consumer skips the events that the stream already has.
    pub(crate) starts_at_end: bool,
    /// Whether the handler runs inside the transaction that advances the offset.
    pub(crate) in_tx: bool,
    pub(crate) run: Loop<E, Self>,
    pub(crate) process: Process<E>,
    pub(crate) pulse: Pulse,
    pub(crate) last_save: LastSave,
    /// Set while a drain is waiting out a delay that the handler requested.
    pub(crate) postponed: Mutex<Option<drain::Postponement>>,
}

impl<E: Engine> ConsumerPart<E> {
    /// Processes events until shutdown. If a handler outlasts the grace period, its transaction is
    /// rolled back and the attempt is refunded.
    pub(crate) async fn run(&self, shared: &Arc<Shared<E>>) -> Result<()> {
        let allowed = self.allowed_time(shared);
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(allowed.map(|time| self.pulse.beat(time))) => Ok(()),
            result = self.run_when_elected(shared) => result,
        }
    }

    /// Returns how long a handler call may take before we give up on it.
    fn allowed_time(&self, shared: &Shared<E>) -> Option<Duration> {
        Some(self.rules.run_limit?.saturating_add(shared.limits.abort))
    }

    async fn run_when_elected(&self, shared: &Arc<Shared<E>>) -> Result<()> {
        let mut watch = DeletionWatch::default();
        if self.in_tx {
            return self.run_until(&StopToken::new(), &mut watch, shared).await;
        }
        // Without a transaction, nothing locks the offset while the handler runs. Elect one
        // instance, or all of them would handle every event.
        let stream = self.stream.name();
        let consumer = &*self.consumer;
        let name = name::consumer_lock(stream, consumer);
        let mut standby = Standby::default();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let warn =
            |error: &str| tracing::warn!(error, stream, consumer, "locking a consumer failed");
        loop {
            let round = shared.idle.unanswered();
            let election = async {
                let is_responsive = self.pulse.is_responsive();
                let guard = shared
                    .store
                    .hold_lock(&name, LEASE_S, is_responsive)
                    .await?;
                if guard.is_none() {
                    outlined(standby.look(&mut watch, &self.stream, consumer)).await?;
                }
                Ok(guard)
            };
            let guard = tokio::select! {
                biased;
                () = shared.stop.wait() => return Ok(()),
                guard = catch_engine_panic(election) => guard,
            };
            if shared.idle.is_enabled() && matches!(guard, Ok(None)) {
                // The lock's holder has the events for now, but may have gone by the next round.
                round.inspect(|round| shared.idle.answer(*round));
                tokio::select! {
                    () = shared.stop.wait() => return Ok(()),
                    _ = shared.idle.asked() => continue,
                }
            }
            let Some(guard) = shared
                .ok_or_back_off(guard, &mut backoff, warn)
                .await?
                .flatten()
            else {
                shared.stops_within(STANDBY_INTERVAL).await;
                continue;
            };
            let ended = self.run_until(&guard.lock.lost, &mut watch, shared).await;
            if !guard.lock.lost.is_cancelled() || ended.is_err() {
                timeout(CLEANUP_TIMEOUT, guard.release()).await.ok();
                return ended;
            }
        }
    }

    async fn run_until(
        &self,
        lost: &StopToken,
        watch: &mut DeletionWatch,
        shared: &Arc<Shared<E>>,
    ) -> Result<()> {
        let mut instance = Instance::new(self, shared);
        instance.watch = *watch;
        let result = tokio::select! {
            result = instance.work() => result,
            () = shared.grace_period_elapsed() => Ok(()),
            () = lost.wait() => Ok(()),
        };
        *watch = instance.watch;
        // If the refund fails, the attempt counts as though the process had crashed.
        timeout(
            CLEANUP_TIMEOUT,
            catch_engine_panic(instance.refund_attempt()),
        )
        .await
        .ok();
        result
    }
}

/// A running instance of a consumer.
struct Instance<'w, E: Engine> {
    part: &'w ConsumerPart<E>,
    shared: &'w Arc<Shared<E>>,
    /// The saved offset that this instance last read or wrote.
    offset: i64,
    watch: DeletionWatch,
    /// Whether to persist the next attempt before making it. True at startup and after a failure.
    stores_attempt: bool,
    /// Batching is off up to this offset, to isolate an event that may have caused a failure.
    unbatched_up_to: i64,
    /// The event that `count` and `final_error` are about.
    attempted: EventId,
    /// Attempts at the event after `offset`.
    count: AttemptCount,
    /// The error from that event's last attempt, kept until the skip or stop has succeeded.
    final_error: Option<String>,
    /// Number of handler and database failures at this offset, used to throttle warnings.
    failures: u64,
    backoff: Backoff,
    /// Delay that the handler requested with `Snooze`, `Retry` or `Failure::retry_after`.
    requested_delay: Duration,
}

impl<'w, E: Engine> Instance<'w, E> {
    fn new(part: &'w ConsumerPart<E>, shared: &'w Arc<Shared<E>>) -> Self {
        Self {
            part,
            shared,
            offset: 0,
            watch: DeletionWatch::default(),
            stores_attempt: true,
            unbatched_up_to: 0,
            attempted: EventId::default(),
            count: AttemptCount::default(),
            final_error: None,
            failures: 0,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            requested_delay: Duration::ZERO,
        }
    }

    /// Returns the names of the stream and of the consumer.
    fn names(&self) -> (&'w str, &'w str) {
        (self.part.stream.name(), &self.part.consumer)
    }

    async fn work(&mut self) -> Result<()> {
        let shared = self.shared;
        let (stream, consumer) = self.names();
        let mut rewinds = None;
        loop {
            let result = catch_engine_panic(self.follow(&mut rewinds)).await;
            // Warn here instead of in `ok_or_back_off`, so that read errors and handler failures
            // share one log throttle.
            if let Err(error) = &result
                && !shared.is_final(error)
                && self.count_failure()
            {
                let error = format!("{error:#}");
                let failures = self.failures;
                tracing::warn!(error, stream, consumer, failures, "reading events failed");
            }
            let should_continue = shared
                .ok_or_back_off(result, &mut self.backoff, |_| {})
                .await?;
            if should_continue == Some(false) || shared.stop.is_cancelled() {
                return Ok(());
            }
        }
    }

    /// Processes events from the saved offset. Returns `true` if the caller should resubscribe,
    /// because the offset was changed elsewhere or a batch failed, and `false` to stop.
    async fn follow(&mut self, rewinds: &mut Option<WakeReceiver>) -> Result<bool> {
        let rewinds = match rewinds {
            Some(rewinds) => rewinds,
            None => rewinds.insert(self.part.stream.listen_to_rewinds().await?),
        };
        // Registering again would hide a deletion.
        if !self.watch.has_progress() {
            self.part.skip_history_if_new().await?;
        }
        let mut events = self
            .part
            .stream
            .subscribe_unchecked(&self.part.consumer)
            .await?;
        let (part, saved) = (self.part, events.fetched());
        let must_stop = (self.watch).must_stop(self.shared, &part.stream, &part.consumer, saved);
        if must_stop.await? {
            return Ok(false);
        }
        self.start_after(saved).await?;
        let mut pending = Pending::new();
        loop {
            let event = tokio::select! {
                biased;
                () = self.shared.stop.wait() => return Ok(false),
                Some(event) = async { pending.pop_front() } => event,
                round = self.shared.idle.asked() => {
                    let Some(event) = events.try_recv().await? else {
                        self.shared.idle.answer(round);
                        continue;
                    };
                    event
                }
                event = events.recv() => event.ok_or(Error::Closed)??,
                Some(_) = rewinds.recv() => {
                    if self.part.stream.get_offset(&self.part.consumer).await? < self.offset {
                        return Ok(true);
                    }
                    continue;
                }
            };
            self.shared.idle.note_work();
            let mut chunk = self.start_chunk(event).await?;
            self.fill(&mut chunk, &mut pending, Some(&mut events))
                .await?;
            self.split_if_suspect(&mut chunk, &mut pending);
            if chunk.is_batch() {
                if self.handle_batch(chunk, &mut pending).await? {
                    continue;
                }
                let delay = std::mem::take(&mut self.requested_delay);
                return Ok(delay.is_zero() || self.waits_to_retry(delay).await);
            }
            let handled = self.handle(&chunk).await?;
            self.stores_attempt = false;
            match handled {
                Handled::Done => self.move_to(chunk.last()),
                Handled::Moved => return Ok(true),
                Handled::Stopped => return Ok(false),
            }
        }
    }

    /// Starts from a saved offset. Registers a new consumer, so that trims keep its unread events.
    async fn start_after(&mut self, offset: i64) -> Result<()> {
        self.move_to(offset);
        if offset > 0 {
            return Ok(());
        }
        let (stream, consumer) = self.names();
        let engine = self.shared.store.engine_if_open()?;
        engine.register_consumer(stream, consumer).await
    }

    /// Updates the cached offset and, if it changed, resets the per-event retry state.
    fn move_to(&mut self, offset: i64) {
        self.watch.note(offset);
        if offset != self.offset {
            self.shared.idle.note_success();
            *self = Self {
                offset,
                watch: self.watch,
                stores_attempt: self.stores_attempt,
                unbatched_up_to: if offset > self.offset {
                    self.unbatched_up_to
                } else {
                    0
                },
                ..Self::new(self.part, self.shared)
            };
        }
    }

    /// Creates the chunk for an event, and warns if unread events before it were trimmed.
    async fn start_chunk(&self, event: StreamEvent) -> Result<Chunk> {
        let (stream, consumer) = self.names();
        let after = self.offset;
        let missed = event.offset - after - 1;
        // If the saved offset has moved, another instance may have processed the missing events.
        if missed > 0 && self.part.stream.get_offset(consumer).await? == after {
            warn_trimmed(stream, consumer, after, missed);
        }
        Ok(Chunk {
            after,
            event,
            rest: Vec::new(),
        })
    }

    /// Counts a failure and returns whether to log it.
    fn count_failure(&mut self) -> bool {
        self.failures += 1;
        self.failures.is_power_of_two()
    }
}

fn warn_trimmed(stream: &str, consumer: &str, after: i64, missed: i64) {
    tracing::warn!(
        stream,
        consumer,
        after,
        missed,
        "events were trimmed before the consumer read them"
    );
}
