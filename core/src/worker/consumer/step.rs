//! The transaction of a step: the effects of a handler and the consumer's offset commit together.

use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::{Instrument as _, Span};

use crate::engine::{Engine, StreamEvent};
use crate::error::{Error, Result};
use crate::payload;
use crate::tx::Tx;
use crate::worker::Shared;
use crate::worker::handler::{Failure, Outcome, Received, TxHandler};

/// Time after which a transaction takes no further event.
const MAX_TIME: Duration = Duration::from_millis(200);

/// The work of one transaction of a consumer.
#[derive(Clone)]
pub(crate) struct Step {
    /// The saved offset that the step follows.
    pub(super) after: i64,
    pub(super) event: StreamEvent,
    /// The further events of a batch, with consecutive offsets.
    pub(super) rest: Vec<StreamEvent>,
}

impl Step {
    /// Returns the saved offset after the step.
    pub(super) fn last(&self) -> i64 {
        self.rest.last().unwrap_or(&self.event).offset
    }

    pub(super) fn is_batch(&self) -> bool {
        !self.rest.is_empty()
    }
}

/// Begins a transaction that moves a consumer's offset. Returns `None` if that is no longer `from`.
pub(super) async fn advance<E: Engine>(
    shared: &Shared<E>,
    (stream, consumer): (&str, &str),
    from: i64,
    to: i64,
) -> Result<Option<Tx<E>>> {
    let mut tx = shared.store.begin_tx().await?;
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

/// End of a step that is not a failed attempt.
pub(crate) enum Processed {
    Committed {
        /// The events of a batch for which no time was left.
        left: Vec<StreamEvent>,
    },
    /// Another instance has moved the saved offset, or the consumer was rewound or deleted.
    Moved,
    /// The handler has postponed the event.
    Postponed,
    /// The database failed before the handler ran.
    NotBegun(Error),
}

/// [`process`] with its handler, type-erased.
pub(crate) type Process<E> = Box<
    dyn Fn(Arc<Shared<E>>, Step) -> BoxFuture<'static, Result<Processed, Failure>> + Send + Sync,
>;

/// Processes a step with a call of the handler for each event. Every failure of a single event counts as
/// an attempt, also a transient one of the commit: the handler may cause it each time.
pub(crate) async fn process<E, S, T, H>(
    shared: Arc<Shared<E>>,
    consumer: Arc<str>,
    step: Step,
    state: S,
    handler: Arc<H>,
) -> Result<Processed, Failure>
where
    E: Engine,
    S: Clone,
    T: DeserializeOwned,
    H: for<'t> TxHandler<'t, E, Received<S>, T>,
{
    // A payload of another type fails only if the event is still the consumer's next one.
    let mut payload = payload::decode(&step.event.payload);
    let _turn = shared.store.turns().transaction().await;
    // A save never moves back, and the time may end after the first event.
    let (stream, first) = (Arc::clone(&step.event.stream), step.event.offset);
    let mut tx = match advance(&shared, (&stream, &consumer), step.after, first).await {
        Ok(Some(tx)) => tx,
        Ok(None) => return Ok(Processed::Moved),
        Err(error) => return Ok(Processed::NotBegun(error)),
    };
    let (deadline, is_batch) = (Instant::now() + MAX_TIME, step.is_batch());
    let (mut event, mut rest) = (step.event, step.rest.into_iter());
    let last = loop {
        let (offset, span) = (event.offset, span_in_batch(&shared, &event, is_batch));
        let handled = handler.call(&mut tx, Received::new(state.clone(), event), payload?);
        let outcome = handled.instrument(span).await?.into();
        if outcome != Outcome::Done {
            return end(tx, outcome, Vec::new()).await;
        }
        if Instant::now() >= deadline || shared.stop.is_cancelled() {
            break offset;
        }
        let Some(next) = rest.next() else {
            break offset;
        };
        payload = payload::decode(&next.payload);
        event = next;
    };
    if last > first {
        tx.save_offset_tx(&stream, &consumer, last).await?;
    }
    end(tx, Outcome::Done, rest.collect()).await
}

/// Processes a step as [`process`] does, with one call of the handler for all events.
pub(crate) async fn process_set<E, S, T, H>(
    shared: Arc<Shared<E>>,
    consumer: Arc<str>,
    step: Step,
    state: S,
    handler: Arc<H>,
) -> Result<Processed, Failure>
where
    E: Engine,
    T: DeserializeOwned,
    H: for<'t> TxHandler<'t, E, S, Vec<(StreamEvent, T)>>,
{
    let events = once(&step.event).chain(&step.rest);
    let stream = Arc::clone(&step.event.stream);
    let payloads: Result<Vec<T>> = events.map(StreamEvent::payload_as).collect();
    let _turn = shared.store.turns().transaction().await;
    let mut tx = match advance(&shared, (&stream, &consumer), step.after, step.last()).await {
        Ok(Some(tx)) => tx,
        Ok(None) => return Ok(Processed::Moved),
        Err(error) => return Ok(Processed::NotBegun(error)),
    };
    let span = span_in_batch(&shared, &step.event, step.is_batch());
    let events = once(step.event).chain(step.rest).zip(payloads?).collect();
    let outcome = handler
        .call(&mut tx, state, events)
        .instrument(span)
        .await?
        .into();
    end(tx, outcome, Vec::new()).await
}

/// Returns the span of a call of the handler. A single event already runs in that of its attempt.
fn span_in_batch<E: Engine>(shared: &Shared<E>, event: &StreamEvent, is_batch: bool) -> Span {
    match is_batch {
        true => shared.process_span(&event.stream, event.offset, 1, &event.headers),
        false => Span::none(),
    }
}

/// Commits or rolls back by the outcome of the handler.
async fn end<E: Engine>(
    tx: Tx<E>,
    outcome: Outcome,
    left: Vec<StreamEvent>,
) -> Result<Processed, Failure> {
    let result = match outcome {
        Outcome::Done => {
            tx.commit().await?;
            return Ok(Processed::Committed { left });
        }
        Outcome::Retry { error, .. } | Outcome::Fail { error } => Err(error.into()),
        Outcome::Snooze(_) => Ok(Processed::Postponed),
    };
    tx.rollback().await.ok();
    result
}
