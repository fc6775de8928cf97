//! Consumer settings, and the job payload for skipped events.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::{JobSettings, StreamEvent};

/// The settings of a [`Consumer`](crate::worker::Consumer).
#[derive(Debug, Default)]
pub(crate) struct Rules {
    /// Maximum number of attempts at an event.
    pub(crate) max_attempts: Option<u32>,
    /// The queue that gets a [`SkippedEvent`] after the last attempt. Without it the consumer
    /// stops.
    pub(crate) skip_to: Option<(String, JobSettings)>,
    /// That queue's [database](crate::engine::Backend::database_id).
    pub(crate) skip_database: Option<u64>,
    /// Maximum number of events in a commit; `None` is one.
    pub(crate) batch: Option<usize>,
    pub(crate) run_limit: Option<Duration>,
}

/// An event that a consumer has skipped, as the payload of a job. The job has the event's headers,
/// and the worker's store adds any of its own that are missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SkippedEvent {
    /// Name of the stream.
    pub stream: String,
    /// Name of the consumer.
    pub consumer: String,
    /// Offset of the event.
    pub offset: i64,
    /// Error of the last attempt.
    pub error: String,
    /// A copy of the event, since the original may have been trimmed. `None` in jobs enqueued by
    /// 0.1.2 or earlier.
    #[serde(default)]
    pub event: Option<StreamEvent>,
}
