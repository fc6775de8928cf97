//! Handlers whose state and payload types are erased.
//!
//! The code that runs jobs and events is large. If it were generic over a handler's types, an
//! application would compile it again for every payload type. It therefore only sees an
//! [`UntypedHandler`], and is generic over the engine alone. What remains per type is the decoder,
//! and a closure that restores the types of the arguments. That adds about 19 KB to the `.text`
//! section, or 37 KB if the program also sends the type. Erasure costs one allocation per payload.
//!
//! Decoding is separate from the call, because a payload that doesn't decode must fail before a
//! transaction begins, and must not fail the rest of its batch.

use std::any::Any;

use serde::de::DeserializeOwned;

use super::handler::{Handler, HandlerFuture, Outcome, Outcomes};
use super::{Attempt, AttemptBatch, Received, ReceivedBatch};
use crate::engine::{Engine, StreamEvent};
use crate::error::Result;
use crate::payload;
use crate::tx::Tx;

/// A decoded payload. Only the handler that decoded it knows its type.
pub(crate) type Decoded = Box<dyn Any + Send>;
pub(crate) type Decode = fn(&[u8]) -> Result<Decoded>;

pub(crate) type JobHandler<E> = UntypedHandler<E, Attempt<()>, Decoded, Outcome>;
pub(crate) type JobBatchHandler<E> = UntypedHandler<E, Vec<Attempt<()>>, Vec<Decoded>, Outcomes>;
pub(crate) type EventHandler<E> = UntypedHandler<E, StreamEvent, Decoded, Outcome>;
pub(crate) type EventBatchHandler<E> = UntypedHandler<E, Vec<StreamEvent>, Vec<Decoded>, Outcome>;

/// A handler with its state. It takes a context `C` and decoded payloads `I`, and answers with `A`.
pub(crate) struct UntypedHandler<E: Engine, C, I, A> {
    pub(crate) decode: Decode,
    /// Whether the handler runs in a transaction.
    pub(crate) in_tx: bool,
    call: Box<Call<E, C, I, A>>,
}

/// Returns `None` if the arguments don't suit the handler.
type Call<E, C, I, A> =
    dyn for<'t> Fn(Option<&'t mut Tx<E>>, C, I) -> Option<HandlerFuture<'t, A>> + Send + Sync;

impl<E: Engine, C, I, A: 'static> UntypedHandler<E, C, I, A> {
    /// Calls the handler. `tx` must be `Some` if it runs in a transaction, and `input` must come
    /// from its `decode`.
    pub(crate) fn call<'t>(
        &self,
        tx: Option<&'t mut Tx<E>>,
        context: C,
        input: I,
    ) -> HandlerFuture<'t, A> {
        (self.call)(tx, context, input).unwrap_or_else(|| {
            Box::pin(async { Err("the handler was called with the wrong arguments".into()) })
        })
    }
}

impl<E: Engine> JobHandler<E> {
    pub(crate) fn new<S, T>(handler: Handler<E, Attempt<S>, T, Outcome>, state: S) -> Self
    where
        S: Clone + Send + Sync + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        Self {
            decode: decode::<T>,
            in_tx: handler.is_in_tx(),
            call: Box::new(move |tx, attempt, payload| {
                handler.call(tx, attempt.with_state(state.clone()), restore(payload)?)
            }),
        }
    }
}

impl<E: Engine> JobBatchHandler<E> {
    pub(crate) fn new<S, T>(
        handler: Handler<E, AttemptBatch<S>, Vec<T>, Outcomes>,
        state: S,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        Self {
            decode: decode::<T>,
            in_tx: handler.is_in_tx(),
            call: Box::new(move |tx, attempts, payloads| {
                let batch = AttemptBatch::new(&state, attempts);
                handler.call(tx, batch, restore_all(payloads)?)
            }),
        }
    }
}

impl<E: Engine> EventHandler<E> {
    pub(crate) fn new<S, T>(handler: Handler<E, Received<S>, T, Outcome>, state: S) -> Self
    where
        S: Clone + Send + Sync + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        Self {
            decode: decode::<T>,
            in_tx: handler.is_in_tx(),
            call: Box::new(move |tx, event, payload| {
                handler.call(tx, Received::new(state.clone(), event), restore(payload)?)
            }),
        }
    }
}

impl<E: Engine> EventBatchHandler<E> {
    pub(crate) fn new<S, T>(
        handler: Handler<E, ReceivedBatch<S>, Vec<T>, Outcome>,
        state: S,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        T: DeserializeOwned + Send + 'static,
    {
        Self {
            decode: decode::<T>,
            in_tx: handler.is_in_tx(),
            call: Box::new(move |tx, events, payloads| {
                let state = state.clone();
                handler.call(tx, ReceivedBatch { state, events }, restore_all(payloads)?)
            }),
        }
    }
}

fn decode<T: DeserializeOwned + Send + 'static>(bytes: &[u8]) -> Result<Decoded> {
    Ok(Box::new(payload::decode::<T>(bytes)?))
}

fn restore<T: 'static>(payload: Decoded) -> Option<T> {
    Some(*payload.downcast().ok()?)
}

fn restore_all<T: 'static>(payloads: Vec<Decoded>) -> Option<Vec<T>> {
    // A loop, because `collect` would compile far more code for each type.
    let mut restored = Vec::with_capacity(payloads.len());
    for payload in payloads {
        restored.push(restore(payload)?);
    }
    Some(restored)
}
