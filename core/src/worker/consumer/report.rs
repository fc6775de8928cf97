//! Storing a consumer's failures, so that operators can see why it is stuck.
//!
//! This is separate from the attempts in [`count`](super::count), which decide when to give up on an
//! event. Otherwise a consumer that is redeployed with a fix and an attempt limit would skip the
//! event without trying it.

use std::time::Duration;

use tokio::time::timeout;

use super::Instance;
use crate::engine::{Engine, JobError};
use crate::error::storable;
use crate::worker::catch_engine_panic;

/// The write delays the next attempt, so we only wait long enough to outlast a busy moment.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

impl<E: Engine> Instance<'_, E> {
    /// Stores a failed attempt at `event`, unless that fails, takes too long or shutdown begins.
    pub(super) async fn report_failure(&self, event: i64, error: &str) {
        let shared = self.shared;
        // A drain returns its failures instead. It may also run on paused time, which our timeout
        // would advance.
        let is_drain = shared.failures.is_some();
        if is_drain {
            return;
        }
        let (stream, consumer) = self.names();
        let after = self.offset;
        let error = String::from_iter(storable(error).chars().take(JobError::MAX_CHARS));
        let write = catch_engine_panic(async {
            let engine = shared.store.engine_if_open()?;
            engine
                .record_consumer_failure(stream, consumer, after, event, &error)
                .await
        });
        let result = tokio::select! {
            biased;
            () = shared.stop.wait() => return,
            result = timeout(WRITE_TIMEOUT, write) => result,
        };
        let error = match result {
            Ok(Ok(())) => return,
            Ok(Err(error)) => format!("{error:#}"),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::debug!(error, stream, consumer, "storing a consumer's error failed");
    }
}
