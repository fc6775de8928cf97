//! The loop that makes a job of each event of a stream.
//!
//! Every process runs it. A batch of jobs commits with the consumer's offset, which is moved first, so
//! batches neither repeat nor overlap.

mod backlog;
mod group;

use std::mem::take;
use std::time::Duration;

use tracing::Instrument as _;

use super::step::advance;
use super::warn_trimmed;
use crate::engine::{Backoff, Engine, Enqueue, LONGEST_WAIT, StreamEvent, Topic};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::stream::Stream;
use crate::telemetry;
use crate::worker::{Shared, caught};
use backlog::Backlog;

pub(crate) const DEFAULT_BACKLOG: u32 = 10_000;
/// Maximum number of events in a batch.
const BATCH: i64 = 500;
/// Size of a batch in bytes: it ends with the event that reaches this size.
const BATCH_BYTES: i64 = 4 << 20;
/// First and longest pause after a failure.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// A stream and the queue that gets its events.
pub(crate) struct ForwardPart<E: Engine> {
    pub(crate) stream: Stream<E>,
    pub(crate) queue: Queue<E>,
    pub(crate) max_backlog: Option<u32>,
}

impl<E: Engine> Clone for ForwardPart<E> {
    fn clone(&self) -> Self {
        let (stream, queue) = (self.stream.clone(), self.queue.clone());
        Self {
            stream,
            queue,
            max_backlog: self.max_backlog,
        }
    }
}

/// Result of a step.
#[derive(PartialEq)]
enum Forwarded {
    /// The offset has moved, here or in another process.
    Batch,
    /// No event is left.
    All,
    /// The backlog has no room. The caller tries again after this pause.
    Paused(Duration),
}

impl<E: Engine> ForwardPart<E> {
    pub(crate) fn consumer(&self) -> &str {
        self.queue.name()
    }

    /// Forwards events until the worker stops.
    pub(crate) async fn run(&self, shared: &Shared<E>) -> Result<()> {
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        let (stream, queue) = (self.stream.name(), self.queue.name());
        let warn = |error: &str| tracing::warn!(error, stream, queue, "forwarding events failed");
        loop {
            let result = tokio::select! {
                result = caught(self.follow(shared, &mut pauses)) => result,
                () = shared.grace_is_over() => Ok(()),
            };
            shared.or_pause(result, &mut pauses, warn).await?;
            if shared.stop.is_cancelled() {
                return Ok(());
            }
        }
    }

    /// Waits until the order is stored. Returns `false` if the worker stops first.
    pub(crate) async fn is_prepared(&self, shared: &Shared<E>) -> Result<bool> {
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        loop {
            let result = tokio::select! {
                biased;
                () = shared.stop.cancelled() => return Ok(false),
                result = caught(self.prepare()) => result,
            };
            // The loop of `run` has the same failures, and logs them.
            if shared
                .or_pause(result, &mut pauses, |_| {})
                .await?
                .is_some()
            {
                return Ok(true);
            }
        }
    }

    /// Forwards a batch. Returns `false` without events or room.
    pub(crate) async fn drain(&self, shared: &Shared<E>) -> Result<bool> {
        self.prepare().await?;
        let mut backlog = Backlog::of_drain(self.max_backlog.unwrap_or(shared.max_backlog).into());
        Ok(self.step(shared, &mut backlog).await? == Forwarded::Batch)
    }

    async fn follow(&self, shared: &Shared<E>, pauses: &mut Backoff) -> Result<()> {
        self.prepare().await?;
        let mut publishes = self.stream.listen().await?;
        let mut rewinds = self.stream.listen_to_rewinds().await?;
        let reread = shared.store.engine().reread_interval().min(LONGEST_WAIT);
        let mut backlog = Backlog::new(self.max_backlog.unwrap_or(shared.max_backlog).into());
        while !shared.stop.is_cancelled() {
            match self.step(shared, &mut backlog).await? {
                Forwarded::Batch => tokio::task::yield_now().await,
                Forwarded::Paused(pause) => _ = shared.stops_within(pause).await,
                Forwarded::All => tokio::select! {
                    _ = shared.stops_within(reread) => {}
                    wake = publishes.recv() => wake.map(drop).ok_or(Error::Closed)?,
                    Some(_) = rewinds.recv() => {}
                },
            }
            pauses.reset();
        }
        Ok(())
    }

    /// Stores the rules that keep the order, and lists the consumer, so that trims consider it.
    async fn prepare(&self) -> Result<()> {
        let (engine, stream) = (self.stream.live()?, self.stream.name());
        // The engine orders the queue that has the consumer's name, which an outbox shares with another queue.
        if self.consumer() == &**self.queue.shared_name()
            && engine
                .register_consumer_by_key(stream, self.consumer())
                .await?
        {
            return Ok(());
        }
        let stored = self.queue.policy().await?;
        let ordered = stored.group_limit(1).hold_on_dead();
        if ordered != stored {
            self.queue.set_policy(ordered).await?;
        }
        engine.register_consumer(stream, self.consumer()).await
    }

    async fn step(&self, shared: &Shared<E>, backlog: &mut Backlog) -> Result<Forwarded> {
        let (stream, consumer) = (self.stream.name(), self.consumer());
        let after = self.stream.get_offset(consumer).await?;
        let room = backlog.room_after(after, &self.queue).await?;
        if room == 0 {
            return Ok(Forwarded::Paused(backlog.pause()));
        }
        let events = self
            .stream
            .read_page(after, room.min(BATCH), BATCH_BYTES)
            .await?;
        let Some(missed) = events.first().map(|first| first.offset - after - 1) else {
            return Ok(Forwarded::All);
        };
        if after == 0 {
            // The consumer may have been deleted, and its order with it.
            self.prepare().await?;
        }
        if self.commit(shared, after, events).await? && missed > 0 {
            warn_trimmed(stream, consumer, after, missed);
        }
        Ok(Forwarded::Batch)
    }

    /// Enqueues the jobs of events. Returns `false` if the saved offset is no longer `after`.
    async fn commit(
        &self,
        shared: &Shared<E>,
        after: i64,
        mut events: Vec<StreamEvent>,
    ) -> Result<bool> {
        let (stream, consumer) = (self.stream.name(), self.consumer());
        let queue = &**self.queue.shared_name();
        let last = events.last().map_or(after, |last| last.offset);
        let texts: Vec<_> = events.iter_mut().map(group_and_headers).collect();
        let jobs: Vec<_> = std::iter::zip(&events, &texts)
            .map(|(event, (group, headers))| Enqueue {
                group: Some(group),
                headers: Some(headers),
                ..Enqueue::new(queue, &event.payload, self.queue.settings)
            })
            .collect();
        let _turn = shared.store.turns().transaction().await;
        let Some(mut tx) = advance(shared, (stream, consumer), after, last).await? else {
            return Ok(false);
        };
        tx.wakes.add(Topic::queue(queue));
        let inserted = tx.run(async |engine, scope| engine.enqueue_jobs(scope, &jobs).await);
        inserted
            .instrument(telemetry::send("enqueue", queue, jobs.len()))
            .await?;
        tx.commit().await.map(|()| true)
    }
}

/// Moves the key and the headers of an event into the group and the headers of its job.
fn group_and_headers(event: &mut StreamEvent) -> (String, String) {
    let group = group::of_key(event.key.as_deref());
    let headers = take(&mut event.headers).encode_with_origin(event.offset, event.key.take());
    (group, headers)
}
