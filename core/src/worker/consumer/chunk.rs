//! Calling a consumer's handler and committing the new offset.

use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use tracing::{Instrument as _, Span};

use super::{ConsumerPart, LEASE_S};
use crate::engine::{Engine, StreamEvent, TxOwner};
use crate::error::{Error, Result};
use crate::tx::Tx;
use crate::worker::setup::warn_if_long;
use crate::worker::untyped::{EventBatchHandler, EventHandler};
use crate::worker::{Failure, Outcome, Shared};

/// After this long, a `per_commit` batch commits instead of starting another event.
const MAX_TIME: Duration = Duration::from_millis(200);

/// The events that a consumer processes in one commit.
#[derive(Clone)]
pub(crate) struct Chunk {
    /// The saved offset that this chunk expects to find.
    pub(super) after: i64,
    pub(super) event: StreamEvent,
    /// The remaining events of a batch. Their offsets are consecutive.
    pub(super) rest: Vec<StreamEvent>,
}

impl Chunk {
    /// Returns the offset of the chunk's last event.
    pub(super) fn last(&self) -> i64 {
        self.rest.last().unwrap_or(&self.event).offset
    }

    pub(super) fn is_batch(&self) -> bool {
        !self.rest.is_empty()
    }
}

/// Begins a transaction and advances the consumer's offset in it. Returns `None` if the saved
/// offset is no longer `from`.
pub(super) async fn advance<E: Engine>(
    shared: &Shared<E>,
    owner: TxOwner,
    (stream, consumer): (&str, &str),
    from: i64,
    to: i64,
) -> Result<Option<Tx<E>>> {
    let mut tx = shared.store.begin_tx_for(owner).await?;
    let advanced = tx.run(async |engine, scope| {
        engine
            .advance_offset(scope, stream, consumer, from, to)
            .await
    });
    if advanced.await? {
        return Ok(Some(tx));
    }
    tx.rollback().await.ok();
    Ok(None)
}

/// The results of a chunk that don't count as a failed attempt.
pub(crate) enum Processed {
    Committed {
        /// Events left unprocessed because the batch had to commit early.
        left: Vec<StreamEvent>,
    },
    /// Another instance has moved the saved offset, or the consumer was rewound or deleted.
    Moved,
    /// The handler snoozed the event for at least this long.
    Postponed(Duration),
    /// A database error that the handler can't have caused.
    NotStarted(Error),
}

/// [`process`] or [`process_batch`] with its handler, type-erased.
pub(crate) type Process<E> = Box<
    dyn for<'p> Fn(
            &'p ConsumerPart<E>,
            &'p Shared<E>,
            Chunk,
        ) -> BoxFuture<'p, Result<Processed, Failure>>
        + Send
        + Sync,
>;

pub(crate) fn for_events<E: Engine>(handler: EventHandler<E>) -> Process<E> {
    let handler = Arc::new(handler);
    Box::new(move |part, shared, chunk| {
        Box::pin(process(part, shared, chunk, Arc::clone(&handler)))
    })
}

pub(crate) fn for_batches<E: Engine>(handler: EventBatchHandler<E>) -> Process<E> {
    let handler = Arc::new(handler);
    Box::new(move |part, shared, chunk| {
        Box::pin(process_batch(part, shared, chunk, Arc::clone(&handler)))
    })
}

/// Processes a chunk, calling the handler once per event.
///
/// For a single event, every `Err` counts as an attempt. That includes a transient error from
/// committing the handler's transaction, because the handler may cause it every time.
async fn process<E: Engine>(
    part: &ConsumerPart<E>,
    shared: &Shared<E>,
    chunk: Chunk,
    handler: Arc<EventHandler<E>>,
) -> Result<Processed, Failure> {
    // Hold back a decoding error until we know that the event is still the consumer's next one.
    let mut payload = (handler.decode)(&chunk.event.payload);
    // Advance past the first event only. The batch may end early, and a later save can't move the
    // offset back.
    let mut commit = match Commit::begin(part, shared, chunk.after, chunk.event.offset).await {
        Ok(commit) => commit,
        Err(processed) => return Ok(processed),
    };
    let deadline = Instant::now() + MAX_TIME;
    let is_batch = chunk.is_batch();
    let mut event = chunk.event;
    let mut rest = chunk.rest.into_iter();
    if is_batch {
        // The offset is already written, so even the first call must not end the transaction.
        commit.hand_over().await?;
    }
    loop {
        let offset = event.offset;
        let span = span_in_batch(shared, &event, is_batch);
        let call = || Ok::<_, Error>(handler.call(commit.tx.as_mut(), event, payload?));
        let outcome = within_limit(part, shared, span.in_scope(call)?)
            .instrument(span)
            .await?;
        let should_continue = outcome == Outcome::Done
            && Instant::now() < deadline
            && !shared.stop.is_cancelled()
            && !rest.as_slice().is_empty()
            && commit.hand_over().await?;
        let Some(next) = should_continue.then(|| rest.next()).flatten() else {
            return commit.end(outcome, offset, rest.collect()).await;
        };
        payload = (handler.decode)(&next.payload);
        event = next;
    }
}

/// Like [`process`], but passes all events to the handler in one call.
async fn process_batch<E: Engine>(
    part: &ConsumerPart<E>,
    shared: &Shared<E>,
    chunk: Chunk,
    handler: Arc<EventBatchHandler<E>>,
) -> Result<Processed, Failure> {
    let last = chunk.last();
    let span = span_in_batch(shared, &chunk.event, chunk.is_batch());
    let events = Vec::from_iter(once(chunk.event).chain(chunk.rest));
    let payloads = events.iter().map(|event| (handler.decode)(&event.payload));
    let payloads: Result<Vec<_>> = payloads.collect();
    let mut commit = match Commit::begin(part, shared, chunk.after, last).await {
        Ok(commit) => commit,
        Err(processed) => return Ok(processed),
    };
    let call = handler.call(commit.tx.as_mut(), events, payloads?);
    let outcome = within_limit(part, shared, call).instrument(span).await?;
    commit.end(outcome, last, Vec::new()).await
}

async fn within_limit<E: Engine>(
    part: &ConsumerPart<E>,
    shared: &Shared<E>,
    call: BoxFuture<'_, Result<Outcome, Failure>>,
) -> Result<Outcome, Failure> {
    let _watched = (part.allowed_time(shared)).map(|allowed| part.pulse.watch_call(allowed));
    match part.rules.run_limit {
        Some(limit) => timeout(limit, call)
            .await
            .map_err(|_| format!("timed out after {limit:?}"))?,
        None => tokio::select! {
            biased;
            result = call => result,
            never = warn_if_long(shared, part.stream.name(), Some(&*part.consumer)) => match never {},
        },
    }
}

/// Returns a span for a handler call in a batch. A single event already has its attempt's span.
fn span_in_batch<E: Engine>(shared: &Shared<E>, event: &StreamEvent, is_batch: bool) -> Span {
    if is_batch {
        shared.process_span(&event.stream, event.offset, 1, &event.headers)
    } else {
        Span::none()
    }
}

/// A pending update of the consumer's offset. The transaction begins before a `handle_tx` handler
/// runs, or after a `handle` handler returns.
struct Commit<'p, E: Engine> {
    part: &'p ConsumerPart<E>,
    shared: &'p Shared<E>,
    /// The saved offset, as the transaction sees it.
    offset: i64,
    tx: Option<Tx<E>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<'p, E: Engine> Commit<'p, E> {
    async fn begin(
        part: &'p ConsumerPart<E>,
        shared: &'p Shared<E>,
        from: i64,
        to: i64,
    ) -> Result<Self, Processed> {
        if let Some(injector) = shared.store.fault_injector() {
            injector.set_work(Some(("event", to, part.stream.name())));
        }
        let mut commit = Self {
            part,
            shared,
            offset: from,
            tx: None,
            permit: None,
        };
        if part.in_tx {
            let mut tx = commit.advance(to).await?;
            if part.rules.run_limit.is_some() {
                tx.keep_while(part.pulse.is_responsive());
            }
            commit.tx = Some(tx);
        } else if part
            .stream
            .get_offset(&part.consumer)
            .await
            .map_err(Processed::NotStarted)?
            != from
        {
            return Err(Processed::Moved);
        }
        Ok(commit)
    }

    async fn advance(&mut self, to: i64) -> Result<Tx<E>, Processed> {
        self.permit = self
            .shared
            .store
            .handler_limits()
            .transaction_permit()
            .await;
        let names = (self.part.stream.name(), &*self.part.consumer);
        let from = std::mem::replace(&mut self.offset, to);
        let lease = Duration::from_secs(LEASE_S.unsigned_abs());
        let owner = if self.part.in_tx {
            TxOwner::Handler { lease }
        } else {
            TxOwner::Internal
        };
        advance(self.shared, owner, names, from, to)
            .await
            .map_err(Processed::NotStarted)?
            .ok_or(Processed::Moved)
    }

    /// Returns whether another handler call may share this commit.
    async fn hand_over(&mut self) -> Result<bool> {
        match &mut self.tx {
            Some(tx) => tx.hand_over().await,
            None => Ok(true),
        }
    }

    /// Commits `last` as the new offset if the handler succeeded, and otherwise rolls back.
    async fn end(
        mut self,
        outcome: Outcome,
        last: i64,
        left: Vec<StreamEvent>,
    ) -> Result<Processed, Failure> {
        let result = match outcome {
            Outcome::Done => return self.commit(last, left).await,
            Outcome::Retry { error, after } => Err(Failure::from(error).not_before(after)),
            Outcome::Fail { error } => Err(error.into()),
            Outcome::Snooze(time) => Ok(Processed::Postponed(time)),
        };
        if let Some(tx) = self.tx.take() {
            tx.rollback().await.ok();
        }
        result
    }

    async fn commit(mut self, last: i64, left: Vec<StreamEvent>) -> Result<Processed, Failure> {
        let committed = Processed::Committed { left };
        let Some(mut tx) = self.tx.take() else {
            return Ok(match self.advance(last).await {
                Ok(tx) => tx
                    .commit()
                    .await
                    .map_or_else(Processed::NotStarted, |()| committed),
                Err(processed) => processed,
            });
        };
        if last > self.offset {
            tx.restore_role().await?;
            tx.save_offset_tx(self.part.stream.name(), &self.part.consumer, last)
                .await?;
        }
        tx.commit().await?;
        Ok(committed)
    }
}
