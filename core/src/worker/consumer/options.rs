//! The settings of a consumer, and the payload of an event that it skips.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::{JobSettings, StreamEvent};

/// The settings of a [`Consumer`](crate::worker::Consumer).
#[derive(Debug, Default)]
pub(crate) struct Rules {
    /// Maximum number of attempts at an event.
    pub(crate) max_attempts: Option<u32>,
    /// The queue that gets a [`SkippedEvent`] after the last attempt. Without it the consumer stops.
    pub(crate) skip_to: Option<(String, JobSettings)>,
    /// Maximum number of events in a commit; `None` is one.
    pub(crate) batch: Option<usize>,
    pub(crate) run_limit: Option<Duration>,
}

/// An event that a consumer has skipped, as the payload of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SkippedEvent {
    /// The stream.
    pub stream: String,
    /// The consumer.
    pub consumer: String,
    /// Offset of the event.
    pub offset: i64,
    /// Error of the last attempt.
    pub error: String,
    /// A copy of the event, which a trim may have deleted from the stream. `None` in the jobs of earlier releases.
    #[serde(default)]
    pub event: Option<StreamEvent>,
}
