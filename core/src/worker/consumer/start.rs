//! Starting a new consumer at the end of its stream.
//!
//! Offset 0 doesn't prove that a consumer is new: it may have started on an empty stream, or have
//! been rewound. Only the engine's registration tells these apart. A consumer with `start_at_end`
//! must therefore call [`skip_history`] before anything else registers it at 0.

use super::forward::ForwardPart;
use super::{ConsumerPart, MAX_RETRY_DELAY, MIN_RETRY_DELAY};
use crate::backoff::Backoff;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::stream::Stream;
use crate::worker::{Shared, catch_engine_panic};

/// Registers a consumer at the end of the stream, unless the store already knows it.
pub(super) async fn skip_history<E: Engine>(stream: &Stream<E>, consumer: &str) -> Result<()> {
    // In the common case, a read saves us the write.
    if stream.get_offset(consumer).await? > 0 {
        return Ok(());
    }
    let engine = stream.engine_if_open()?;
    engine
        .register_consumer_at_end(stream.name(), consumer)
        .await
}

impl<E: Engine> ConsumerPart<E> {
    /// Applies `start_at_end`, if it is set.
    pub(crate) async fn skip_history_if_new(&self) -> Result<()> {
        if self.starts_at_end {
            skip_history(&self.stream, &self.consumer).await?;
        }
        Ok(())
    }
}

impl<E: Engine> ForwardPart<E> {
    /// Applies `start_at_end`, if it is set.
    pub(crate) async fn skip_history_if_new(&self) -> Result<()> {
        if self.starts_at_end {
            skip_history(&self.stream, self.consumer()).await?;
        }
        Ok(())
    }
}

/// Calls `register`, and retries transient errors until the worker stops.
pub(crate) async fn retry_registration<E: Engine, F: Future<Output = Result<()>> + Send>(
    shared: &Shared<E>,
    register: impl Fn() -> F,
) -> Result<()> {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let warn = |error: &str| tracing::warn!(error, "registering a consumer failed");
    loop {
        let result = tokio::select! {
            biased;
            result = catch_engine_panic(register()) => result,
            () = shared.stop.wait() => return Ok(()),
        };
        if !result.as_ref().is_err_and(Error::is_transient) {
            return result;
        }
        shared.ok_or_back_off(result, &mut backoff, warn).await?;
    }
}
