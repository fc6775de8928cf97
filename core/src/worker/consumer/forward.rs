//! Forwarding a stream's events to a queue, for `by_key` consumers.
//!
//! A single offset can't track events that finish out of order. To process different keys
//! concurrently, we turn each event into a job whose group is the event's key. The queue's policy
//! then runs one job per group at a time (see `docs/decisions/groups.md`).
//!
//! # Invariants
//!
//! - Each event is forwarded once, in order, although every process runs this loop. A transaction
//!   first advances the consumer's offset, which locks it, and then inserts the jobs.
//! - The ordering policy is stored before this worker forwards or claims any of the queue's jobs.

mod backlog;
mod group;

use std::mem::take;
use std::time::Duration;

use futures::future::BoxFuture;
use tracing::Instrument as _;

use super::chunk::advance;
use super::deletion::DeletionWatch;
use super::start::skip_history;
use super::warn_trimmed;
use crate::engine::{Backoff, Engine, Enqueue, EventId, LONGEST_WAIT, StreamEvent, Topic, TxOwner};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::stream::Stream;
use crate::telemetry;
use crate::worker::jobs::leases::Leases;
use crate::worker::{Shared, catch_engine_panic};
use backlog::Backlog;

pub(crate) const DEFAULT_BACKLOG: u32 = 10_000;
/// Maximum number of events in a batch.
const BATCH: i64 = 500;
/// Soft limit on a batch's size. The event that reaches the limit is still included.
const BATCH_BYTES: i64 = 4 << 20;
/// Bounds of the backoff after a failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A stream and the queue that gets its events.
pub(crate) struct ForwardPart<E: Engine> {
    pub(crate) stream: Stream<E>,
    pub(crate) queue: Queue<E>,
    /// Number of live jobs at which forwarding pauses.
    pub(crate) max_backlog: u32,
    pub(crate) starts_at_end: bool,
    /// Like a [`Loop`](crate::worker::shared::Loop), but takes [`Leases`], to see how busy the queue's slots are.
    pub(crate) run: for<'a> fn(&'a Self, &'a Leases<E>) -> BoxFuture<'a, Result<()>>,
}

impl<E: Engine> Clone for ForwardPart<E> {
    fn clone(&self) -> Self {
        let stream = self.stream.clone();
        let queue = self.queue.clone();
        Self {
            stream,
            queue,
            max_backlog: self.max_backlog,
            starts_at_end: self.starts_at_end,
            run: self.run,
        }
    }
}

/// Result of trying to forward one batch.
#[derive(PartialEq)]
enum Forwarded {
    /// The offset was moved, by this process or another.
    Batch,
    /// The consumer has caught up with the stream.
    All,
    /// The backlog is full. Try again after this delay.
    Paused(Duration),
    /// The consumer was deleted, and must stop.
    Deleted,
}

impl<E: Engine> ForwardPart<E> {
    pub(crate) fn consumer(&self) -> &str {
        self.queue.name()
    }

    /// Forwards events until the worker stops or the consumer is deleted.
    pub(crate) async fn run(&self, leases: &Leases<E>) -> Result<()> {
        let shared = &*leases.shared;
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let stream = self.stream.name();
        let queue = self.queue.name();
        let warn = |error: &str| tracing::warn!(error, stream, queue, "forwarding events failed");
        let mut watch = DeletionWatch::default();
        loop {
            let result = tokio::select! {
                result = catch_engine_panic(self.follow(leases, &mut backoff, &mut watch)) => result,
                () = shared.grace_period_elapsed() => Ok(()),
            };
            let ended = shared.ok_or_back_off(result, &mut backoff, warn).await?;
            if shared.stop.is_cancelled() {
                return Ok(());
            }
            if ended.is_some() {
                shared.idle.leave();
                return Ok(());
            }
        }
    }

    /// Stores the ordering policy, retrying on errors. Returns `false` if shutdown begins first.
    pub(crate) async fn is_prepared(&self, shared: &Shared<E>) -> Result<bool> {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let result = tokio::select! {
                biased;
                () = shared.stop.wait() => return Ok(false),
                result = catch_engine_panic(self.prepare()) => result,
            };
            // Don't log here: `run` also calls `prepare`, and logs the same errors.
            if shared
                .ok_or_back_off(result, &mut backoff, |_| {})
                .await?
                .is_some()
            {
                return Ok(true);
            }
        }
    }

    /// Forwards one batch. Returns `false` if there are no new events or the backlog is full.
    pub(crate) async fn drain(&self, shared: &Shared<E>) -> Result<bool> {
        self.prepare().await?;
        let mut backlog = Backlog::new(self.max_backlog, None);
        let mut watch = DeletionWatch::default();
        Ok(self.forward_batch(shared, &mut backlog, &mut watch).await? == Forwarded::Batch)
    }

    async fn follow(
        &self,
        leases: &Leases<E>,
        backoff: &mut Backoff,
        watch: &mut DeletionWatch,
    ) -> Result<()> {
        let shared = &*leases.shared;
        // Registering again would hide a deletion.
        if !watch.has_progress() {
            self.prepare().await?;
        }
        let mut publishes = self.stream.listen().await?;
        let mut rewinds = self.stream.listen_to_rewinds().await?;
        let reread = shared.store.engine().reread_interval().min(LONGEST_WAIT);
        let mut backlog = Backlog::new(self.max_backlog, Some(leases));
        while !shared.stop.is_cancelled() {
            // Between two counts, a backlog that has emptied still looks full.
            let round = shared
                .idle
                .unanswered()
                .filter(|_| backlog.pause().is_zero());
            let forwarded = self.forward_batch(shared, &mut backlog, watch).await?;
            if forwarded == Forwarded::Batch {
                shared.idle.note_work();
                shared.idle.note_success();
            } else if let Some(round) = round {
                shared.idle.answer(round);
            }
            match forwarded {
                Forwarded::Deleted => break,
                Forwarded::Batch => tokio::task::yield_now().await,
                Forwarded::Paused(pause) => _ = shared.stops_within(pause).await,
                Forwarded::All => tokio::select! {
                    _ = shared.stops_within(reread) => {}
                    _ = shared.idle.asked() => {
                        shared.stops_within(backlog.pause()).await;
                    }
                    wake = publishes.recv() => wake.map(drop).ok_or(Error::Closed)?,
                    Some(_) = rewinds.recv() => {}
                },
            }
            backoff.reset();
        }
        Ok(())
    }

    /// Stores the ordering policy, and registers the consumer so that trims keep its unread events.
    async fn prepare(&self) -> Result<()> {
        if self.starts_at_end {
            skip_history(&self.stream, self.consumer()).await?;
        }
        let engine = self.stream.engine_if_open()?;
        let stream = self.stream.name();
        engine
            .register_consumer_by_key(stream, self.consumer())
            .await
    }

    async fn forward_batch(
        &self,
        shared: &Shared<E>,
        backlog: &mut Backlog<'_, E>,
        watch: &mut DeletionWatch,
    ) -> Result<Forwarded> {
        let stream = self.stream.name();
        let consumer = self.consumer();
        let after = self.stream.get_offset(consumer).await?;
        if watch
            .must_stop(shared, &self.stream, consumer, after)
            .await?
        {
            return Ok(Forwarded::Deleted);
        }
        let capacity = backlog.capacity_after(after, &self.queue).await?;
        if capacity == 0 {
            return Ok(Forwarded::Paused(backlog.pause()));
        }
        let events = self
            .stream
            .read_page(after, capacity.min(BATCH), BATCH_BYTES)
            .await?;
        let Some(missed) = events.first().map(|first| first.offset - after - 1) else {
            return Ok(Forwarded::All);
        };
        if after == 0 {
            // Offset 0 may mean that the consumer was deleted, which also removes the ordering.
            self.prepare().await?;
        }
        let last = events.last().map_or(after, |event| event.offset);
        if self.commit(shared, after, events).await? {
            watch.note(last);
            if missed > 0 {
                warn_trimmed(stream, consumer, after, missed);
            }
        }
        Ok(Forwarded::Batch)
    }

    /// Enqueues a job for each event. Returns `false` if the saved offset is no longer `after`.
    async fn commit(
        &self,
        shared: &Shared<E>,
        after: i64,
        mut events: Vec<StreamEvent>,
    ) -> Result<bool> {
        let stream = self.stream.name();
        let consumer = self.consumer();
        let queue = &**self.queue.shared_name();
        let last = events.last().map_or(EventId::unstamped(after), EventId::of);
        let texts: Vec<_> = events.iter_mut().map(group_and_headers).collect();
        let jobs: Vec<_> = std::iter::zip(&events, &texts)
            .map(|(event, (group, headers))| Enqueue {
                group: Some(group),
                headers: Some(headers),
                ..Enqueue::new(queue, &event.payload, self.queue.settings)
            })
            .collect();
        let mut permit = shared.store.handler_limits().transaction_permit().await;
        let Some(mut tx) = advance(
            shared,
            TxOwner::Internal,
            (stream, consumer),
            after,
            last.offset,
            last,
        )
        .await?
        else {
            return Ok(false);
        };
        tx.take_permit(&mut permit);
        tx.wakes.add(Topic::queue(queue));
        let inserted = tx.run(async |engine, scope| engine.enqueue_jobs(scope, &jobs).await);
        inserted
            .instrument(telemetry::send("enqueue", queue, jobs.len()))
            .await?;
        tx.commit().await.map(|()| true)
    }
}

/// Returns the group and encoded headers for an event's job, taking the event's key and headers.
fn group_and_headers(event: &mut StreamEvent) -> (String, String) {
    let group = group::of_key(event.key.as_deref());
    let headers = take(&mut event.headers).encode_with_origin(event.offset, event.key.take());
    (group, headers)
}
