//! The loop that follows a stream for one consumer.
//!
//! It reads events and makes a [`Step`] of each, or of a [`batch`]. [`step`] has the transaction of a
//! step, [`retry`] decides after a failure, and [`count`] stores attempts. [`drain`] takes the loop's place in tests.

mod batch;
mod count;
pub(crate) mod drain;
pub(crate) mod forward;
mod options;
mod retry;
mod step;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;

use super::{Shared, caught};
use crate::backoff::Backoff;
use crate::engine::{Engine, StreamEvent};
use crate::error::{Error, Result};
use crate::name;
use crate::stop::StopToken;
use crate::stream::Stream;
use crate::wake::WakeReceiver;
use batch::Pending;
use count::Count;
use retry::Handled;
use step::Step;

pub(crate) use options::Rules;
pub use options::SkippedEvent;
pub(crate) use step::{Process, process, process_set};

/// First and longest pause after a failure.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// Time limit for taking back an attempt when the worker stops.
const TAKE_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Lease of the instance that works without a transaction, and the pause between the tries of the others.
const LEASE_S: i64 = 15;
const STAND_BY: Duration = Duration::from_millis(900);

/// A consumer with its handler.
pub(crate) struct ConsumerPart<E: Engine> {
    pub(crate) stream: Stream<E>,
    pub(crate) consumer: String,
    pub(crate) rules: Rules,
    /// The handler runs in the transaction that moves the offset.
    pub(crate) in_tx: bool,
    pub(crate) process: Process<E>,
    /// The event that the handler has put off in a drain.
    pub(crate) put_off: Mutex<Option<drain::PutOff>>,
}

impl<E: Engine> ConsumerPart<E> {
    /// Processes events until the worker stops. The transaction of an event that does not end in time
    /// is rolled back, and its attempt does not count.
    pub(crate) async fn run(&self, shared: &Arc<Shared<E>>) -> Result<()> {
        if self.in_tx {
            return self.run_until(&StopToken::new(), shared).await;
        }
        // No row of the offset is locked while the handler runs, so every instance would handle every event.
        let (stream, consumer) = (self.stream.name(), &*self.consumer);
        let (name, mut pauses) = (
            name::consumer_lock(stream, consumer),
            Backoff::new(PAUSES.0, PAUSES.1),
        );
        let warn =
            |error: &str| tracing::warn!(error, stream, consumer, "locking a consumer failed");
        loop {
            let holding = tokio::select! {
                biased;
                () = shared.stop.cancelled() => return Ok(()),
                holding = caught(shared.store.hold_lock(&name, LEASE_S)) => holding,
            };
            let Some(holding) = shared.or_pause(holding, &mut pauses, warn).await?.flatten() else {
                shared.stops_within(STAND_BY).await;
                continue;
            };
            let ended = self.run_until(&holding.lock.lost, shared).await;
            if !holding.lock.lost.is_cancelled() || ended.is_err() {
                timeout(TAKE_BACK_TIMEOUT, holding.release()).await.ok();
                return ended;
            }
        }
    }

    async fn run_until(&self, lost: &StopToken, shared: &Arc<Shared<E>>) -> Result<()> {
        let mut instance = Instance::new(self, shared);
        let result = tokio::select! {
            result = instance.work() => result,
            () = shared.grace_is_over() => Ok(()),
            () = lost.cancelled() => Ok(()),
        };
        // If this fails, the attempt counts like one of a process that was killed.
        timeout(TAKE_BACK_TIMEOUT, caught(instance.take_back()))
            .await
            .ok();
        result
    }
}

/// A running instance of a consumer.
struct Instance<'w, E: Engine> {
    part: &'w ConsumerPart<E>,
    shared: &'w Arc<Shared<E>>,
    /// The saved offset, as this instance has last read or written it.
    offset: i64,
    /// The next attempt is the first since the start, or follows a failure.
    stores_attempt: bool,
    /// Offset up to which events are processed one by one.
    single_up_to: i64,
    /// Attempts at the event after `offset`.
    count: Count,
    /// Error of the last attempt at that event, until the consumer has skipped it or stopped.
    final_error: Option<String>,
    /// Failures at this offset, of the handler or of the database.
    failures: u64,
    pauses: Backoff,
    /// Time that the handler has asked to pass before its next call.
    put_off: Duration,
}

impl<'w, E: Engine> Instance<'w, E> {
    fn new(part: &'w ConsumerPart<E>, shared: &'w Arc<Shared<E>>) -> Self {
        Self {
            part,
            shared,
            offset: 0,
            stores_attempt: true,
            single_up_to: 0,
            count: Count::default(),
            final_error: None,
            failures: 0,
            pauses: Backoff::new(PAUSES.0, PAUSES.1),
            put_off: Duration::ZERO,
        }
    }

    /// Returns the names of the stream and of the consumer.
    fn names(&self) -> (&'w str, &'w str) {
        (self.part.stream.name(), &self.part.consumer)
    }

    async fn work(&mut self) -> Result<()> {
        let (shared, (stream, consumer), mut rewinds) = (self.shared, self.names(), None);
        loop {
            let result = caught(self.follow(&mut rewinds)).await;
            // These count together with the failures of the handler, which decides about the warning.
            if let Err(error) = &result
                && !shared.is_final(error)
                && self.note_failure()
            {
                let (error, failures) = (format!("{error:#}"), self.failures);
                tracing::warn!(error, stream, consumer, failures, "reading events failed");
            }
            let goes_on = shared.or_pause(result, &mut self.pauses, |_| {}).await?;
            if goes_on == Some(false) || shared.stop.is_cancelled() {
                return Ok(());
            }
        }
    }

    /// Follows the stream from the saved offset, until that is changed elsewhere. Returns `false` if
    /// the consumer stops.
    async fn follow(&mut self, rewinds: &mut Option<WakeReceiver>) -> Result<bool> {
        let rewinds = match rewinds {
            Some(rewinds) => rewinds,
            None => rewinds.insert(self.part.stream.listen_to_rewinds().await?),
        };
        let mut events = self.part.stream.subscribe(&self.part.consumer).await?;
        self.start_after(events.fetched()).await?;
        let mut pending = Pending::new();
        loop {
            let event = tokio::select! {
                biased;
                () = self.shared.stop.cancelled() => return Ok(false),
                Some(event) = async { pending.pop_front() } => event,
                event = events.recv() => event.ok_or(Error::Closed)??,
                Some(_) = rewinds.recv() => {
                    if self.part.stream.get_offset(&self.part.consumer).await? < self.offset {
                        return Ok(true);
                    }
                    continue;
                }
            };
            let mut step = self.step_to(event).await?;
            self.fill(&mut step, &mut pending, Some(&mut events))
                .await?;
            self.split_if_suspect(&mut step, &mut pending);
            if step.is_batch() {
                if self.handle_batch(step, &mut pending).await? {
                    continue;
                }
                let put_off = std::mem::take(&mut self.put_off);
                return Ok(put_off.is_zero() || !self.shared.stops_within(put_off).await);
            }
            let handled = self.handle(&step).await?;
            self.stores_attempt = false;
            match handled {
                Handled::Done => self.move_to(step.last()),
                Handled::Moved => return Ok(true),
                Handled::Stopped => return Ok(false),
            }
        }
    }

    /// Starts at a saved offset. A consumer without one is registered, so that trims consider it.
    async fn start_after(&mut self, offset: i64) -> Result<()> {
        self.move_to(offset);
        if offset > 0 {
            return Ok(());
        }
        let (stream, consumer) = self.names();
        let engine = self.shared.store.live()?;
        engine.register_consumer(stream, consumer).await
    }

    /// Notes the saved offset, and forgets the failures at another one.
    fn move_to(&mut self, offset: i64) {
        if offset != self.offset {
            *self = Self {
                offset,
                stores_attempt: self.stores_attempt,
                single_up_to: if offset > self.offset {
                    self.single_up_to
                } else {
                    0
                },
                ..Self::new(self.part, self.shared)
            };
        }
    }

    /// Returns the step to an event, and warns if unread events before it were trimmed.
    async fn step_to(&self, event: StreamEvent) -> Result<Step> {
        let ((stream, consumer), after) = (self.names(), self.offset);
        let missed = event.offset - after - 1;
        // Another instance may have processed them.
        if missed > 0 && self.part.stream.get_offset(consumer).await? == after {
            warn_trimmed(stream, consumer, after, missed);
        }
        Ok(Step {
            after,
            event,
            rest: Vec::new(),
        })
    }

    /// Counts a failure, and returns `true` if it is to be logged: the first, second, fourth, eighth …
    fn note_failure(&mut self) -> bool {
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
