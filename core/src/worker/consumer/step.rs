//! The transaction of a step: the effects of a handler and the consumer's offset commit together.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::engine::{Engine, StreamEvent};
use crate::error::{Error, Result};
use crate::payload;
use crate::tx::Tx;
use crate::worker::Shared;
use crate::worker::handler::{Failure, Outcome, Received, TxHandler};

/// The work of one transaction of a consumer.
#[derive(Clone)]
pub(in crate::worker) struct Step {
    /// The saved offset that the step follows.
    pub(super) after: i64,
    pub(super) event: StreamEvent,
}

impl Step {
    /// Returns the saved offset after the step.
    pub(super) fn last(&self) -> i64 {
        self.event.offset
    }

    /// Begins a transaction that saves the step's offset. Returns `None` if the saved offset is no
    /// longer the one that the step follows.
    pub(super) async fn begin<E: Engine>(
        &self,
        shared: &Shared<E>,
        consumer: &str,
    ) -> Result<Option<Tx<E>>> {
        let (stream, from, to) = (&*self.event.stream, self.after, self.last());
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
}

/// End of a step that is not a failed attempt.
pub(in crate::worker) enum Processed {
    Committed,
    /// Another instance has moved the saved offset, or the consumer was deleted.
    Moved,
    /// The handler has postponed the event.
    Postponed,
    /// The database failed before the handler ran.
    NotBegun(Error),
}

/// [`process`] with its handler, type-erased.
pub(in crate::worker) type Process<E> = Box<
    dyn Fn(Arc<Shared<E>>, Step) -> BoxFuture<'static, Result<Processed, Failure>> + Send + Sync,
>;

/// Processes a step. Every failure counts as an attempt, also a transient one of the commit: the
/// handler may cause it each time.
pub(in crate::worker) async fn process<E, S, T, H>(
    shared: Arc<Shared<E>>,
    consumer: Arc<str>,
    step: Step,
    state: S,
    handler: Arc<H>,
) -> Result<Processed, Failure>
where
    E: Engine,
    T: DeserializeOwned,
    H: for<'t> TxHandler<'t, E, Received<S>, T>,
{
    // A payload of another type fails only if the event is still the consumer's next one.
    let payload = payload::decode(&step.event.payload);
    let _turn = shared.store.turns().transaction().await;
    let mut tx = match step.begin(&shared, &consumer).await {
        Ok(Some(tx)) => tx,
        Ok(None) => return Ok(Processed::Moved),
        Err(error) => return Ok(Processed::NotBegun(error)),
    };
    let handled = handler.call(&mut tx, Received::new(state, step.event), payload?);
    let outcome = handled.await?.into();
    let result = match outcome {
        Outcome::Done => {
            tx.commit().await?;
            return Ok(Processed::Committed);
        }
        Outcome::Retry { error, .. } | Outcome::Fail { error } => Err(error.into()),
        Outcome::Snooze(_) => Ok(Processed::Postponed),
    };
    tx.rollback().await.ok();
    result
}
