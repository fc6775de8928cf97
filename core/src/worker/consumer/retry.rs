//! Retrying a failed event, and skipping it or stopping once it runs out of attempts.

use std::time::Duration;

use tokio::time::Instant;
use tracing::Instrument as _;

use super::chunk::{Chunk, Processed, advance};
use super::count::AttemptDecision;
use super::{Instance, SkippedEvent};
use crate::engine::log::loggable;
use crate::engine::{Engine, JobSettings, TxOwner};
use crate::error::Result;
use crate::options::EnqueueOpts;
use crate::outlined::outlined;
use crate::telemetry;
use crate::worker::failure::{Failure, catch_panic};
use crate::worker::summary::End;
use crate::worker::suspect_events::{self, Admission};

/// The error reported for an event whose last attempt crashed.
const UNFINISHED: &str = "max attempts exceeded: the process ended during the last attempt";

/// Final result of a chunk, after any retries.
pub(super) enum Handled {
    /// The event was processed or skipped.
    Done,
    /// The saved offset was changed elsewhere, or a failover has lost the event.
    Moved,
    /// The consumer stops here.
    Stopped,
}

impl<E: Engine> Instance<'_, E> {
    /// Processes a chunk, with as many attempts as it takes.
    pub(super) async fn handle(&mut self, chunk: &Chunk) -> Result<Handled> {
        self.forget_lost_event(chunk).await?;
        if let Some(error) = self.final_error.take() {
            return self.give_up(chunk, error, Instant::now()).await;
        }
        let shared = self.shared;
        let mut admission = Admission::default();
        loop {
            let decision = self.store_attempt(admission.spares_last_attempt).await?;
            let (pause, attempts_left) = match decision {
                AttemptDecision::Begin => match self.attempt(chunk).await? {
                    Some(handled) => return Ok(handled),
                    // `run_until_idle` leaves the retry to its next call.
                    None if shared.idle.is_enabled() => return Ok(Handled::Stopped),
                    None => (self.next_pause(), None),
                },
                AttemptDecision::Wait {
                    pause,
                    attempts_left,
                } => (pause, Some(attempts_left)),
                AttemptDecision::Exhausted => {
                    self.report_failure(chunk.event.offset, UNFINISHED).await;
                    return self.give_up(chunk, UNFINISHED.into(), Instant::now()).await;
                }
                AttemptDecision::Moved => return Ok(Handled::Moved),
            };
            admission = Admission::default();
            if shared.stops_within(pause).await {
                return Ok(Handled::Stopped);
            }
            // The handler of a lost event may fail forever, because the rows that it needs are lost too.
            if self.part.stream.has_lost(chunk.last_id()).await? {
                return Ok(Handled::Moved);
            }
            // This event may have been running during a crash.
            if let Some(attempts_left @ 1..) = attempts_left {
                let (stream, offset) = (self.part.stream.name(), chunk.event.offset);
                let allowed = self.part.allowed_time(shared);
                let admitted = suspect_events::admit(
                    &shared.suspect_events,
                    stream,
                    offset,
                    attempts_left,
                    allowed,
                );
                admission = tokio::select! {
                    biased;
                    () = shared.stop.wait() => return Ok(Handled::Stopped),
                    admission = admitted => admission,
                };
            }
        }
    }

    /// Keeps a lost event's failures from counting against the new event at its offset.
    async fn forget_lost_event(&mut self, chunk: &Chunk) -> Result<()> {
        let event = chunk.last_id();
        if self.attempted.offset == event.offset && self.attempted != event {
            outlined(self.reset_count()).await?;
            (self.count, self.final_error) = Default::default();
        }
        self.attempted = event;
        Ok(())
    }

    /// Makes one attempt. Returns `None` if the chunk should be retried.
    pub(super) async fn attempt(&mut self, chunk: &Chunk) -> Result<Option<Handled>> {
        let part = self.part;
        let shared = self.shared;
        let started_at = Instant::now();
        let offset = chunk.event.offset;
        let attempt = self.count.ended + 1;
        let work = async {
            let span =
                shared.process_span(part.stream.name(), offset, attempt, &chunk.event.headers);
            let process = (part.process)(part, shared, chunk.clone());
            process.instrument(span).await
        };
        let end = match catch_panic(work).await {
            Ok(Processed::Committed { .. }) => {
                self.record(End::Done, started_at);
                return Ok(Some(Handled::Done));
            }
            Ok(Processed::Moved) => return Ok(Some(Handled::Moved)),
            Ok(Processed::Postponed(time)) => {
                self.requested_delay = time;
                End::Snoozed
            }
            // `run_until_idle` must not mistake an outage for a failing event, and report success.
            Ok(Processed::NotStarted(error))
                if shared.is_final(&error) || shared.idle.is_enabled() =>
            {
                return Err(error);
            }
            Ok(Processed::NotStarted(error)) => {
                let error = format!("{error:#}");
                shared.record_failure(part.stream.name(), offset, attempt, &error);
                self.warn(&error, offset, attempt);
                End::Retried
            }
            Ok(Processed::NotCommitted(error)) => {
                let failed = self.fail(chunk, Failure::from(&error), started_at);
                return outlined(failed).await?.map(Some).ok_or(error);
            }
            Err(failure) => return self.fail(chunk, failure, started_at).await,
        };
        self.record(end, started_at);
        self.refund_attempt().await.map(|()| None)
    }

    /// Counts a failed attempt. Returns `None` if the chunk should be retried.
    async fn fail(
        &mut self,
        chunk: &Chunk,
        failure: Failure,
        started_at: Instant,
    ) -> Result<Option<Handled>> {
        self.count.fail();
        self.request_delay(&failure);
        self.stores_attempt = true;
        let (offset, attempt) = (chunk.event.offset, self.count.ended);
        let error = failure.message();
        let stream = self.part.stream.name();
        self.shared.record_failure(stream, offset, attempt, error);
        self.report_failure(offset, error).await;
        let max = self.part.rules.max_attempts;
        if max.is_some_and(|max| attempt >= i64::from(max) || failure.is_permanent()) {
            let handled = self.give_up(chunk, error.to_owned(), started_at);
            return handled.await.map(Some);
        }
        self.warn(error, offset, attempt);
        self.record(End::Retried, started_at);
        Ok(None)
    }

    /// Applies the delay that a failure asks for, if any.
    pub(super) fn request_delay(&mut self, failure: &Failure) {
        self.requested_delay = match failure.min_delay() {
            Some(delay) => delay.max(self.backoff.pause()),
            None => failure.after,
        };
    }

    /// Waits out the delay that a batch's handler requested. Returns `false` if the consumer should
    /// stop instead.
    pub(super) async fn waits_to_retry(&self, delay: Duration) -> bool {
        !self.shared.idle.is_enabled() && !self.shared.stops_within(delay).await
    }

    /// Returns the delay that the handler requested, or else the next backoff.
    fn next_pause(&mut self) -> Duration {
        match std::mem::take(&mut self.requested_delay) {
            Duration::ZERO => self.backoff.pause(),
            time => time,
        }
    }

    fn warn(&mut self, error: &str, offset: i64, attempt: i64) {
        if self.count_failure() {
            let (stream, consumer) = self.names();
            let error = &*loggable(error);
            tracing::warn!(
                error,
                stream,
                consumer,
                offset,
                attempt,
                "an event failed and will be retried"
            );
        }
    }

    /// Skips the event or stops the consumer, as configured. After a database error, the next call
    /// to [`Instance::handle`] resumes here without running the handler again.
    async fn give_up(
        &mut self,
        chunk: &Chunk,
        error: String,
        started_at: Instant,
    ) -> Result<Handled> {
        self.final_error = Some(error.clone());
        let skip_to = self.part.rules.skip_to.as_ref();
        let queue = skip_to.map(|(queue, _)| &**queue);
        let is_next = match skip_to {
            Some((queue, settings)) => self.skip(chunk, queue, *settings, &error).await?,
            None if self.part.stream.has_lost(chunk.last_id()).await? => false,
            // Give the event fresh attempts after a restart, when the handler may have been fixed.
            None => self.reset_count().await?,
        };
        self.final_error = None;
        if !is_next {
            return Ok(Handled::Moved);
        }
        let (stream, consumer) = self.names();
        let error = &*loggable(&error);
        let offset = chunk.event.offset;
        let attempt = self.count.ended;
        if queue.is_none() {
            tracing::error!(
                error,
                stream,
                consumer,
                offset,
                attempt,
                "a consumer has stopped at an event"
            );
            self.record(End::Stopped, started_at);
            return Ok(Handled::Stopped);
        }
        tracing::error!(
            error,
            stream,
            consumer,
            offset,
            attempt,
            queue,
            "an event was skipped"
        );
        self.record(End::Dead, started_at);
        Ok(Handled::Done)
    }

    /// Advances past the event and enqueues a [`SkippedEvent`] in one transaction. Returns `false`
    /// if the offset was changed elsewhere.
    async fn skip(
        &self,
        chunk: &Chunk,
        queue: &str,
        settings: JobSettings,
        error: &str,
    ) -> Result<bool> {
        let (stream, consumer) = self.names();
        let skipped = SkippedEvent {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
            offset: chunk.event.offset,
            error: error.to_owned(),
            event: Some(chunk.event.clone()),
        };
        let advanced = advance(
            self.shared,
            TxOwner::Internal,
            self.names(),
            chunk.after,
            chunk.last(),
            chunk.last_id(),
        );
        let Some(mut tx) = advanced.await? else {
            return Ok(false);
        };
        // Lift the payload limit, or a large event could never be skipped.
        let store = tx.store.clone().with_payload_limit(usize::MAX);
        tx.store = store.with_kept_headers(&chunk.event.headers);
        tx.insert(queue, settings, &EnqueueOpts::default(), &skipped)
            .await?;
        tx.commit().await.map(|()| true)
    }

    fn record(&self, end: End, started_at: Instant) {
        self.shared.counters.add(end, 1);
        telemetry::ended(self.part.stream.name(), end.name(), started_at.elapsed());
    }
}
