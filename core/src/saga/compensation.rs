//! A compensation as it is stored in its step, until a rollback enqueues it.

use serde::{Deserialize, Serialize};

use crate::engine::{Enqueue, JobSettings};
use crate::payload;

/// The value of a [`StepKind::Compensation`](crate::StepKind::Compensation).
#[derive(Serialize, Deserialize)]
pub(crate) struct Compensation {
    pub(super) queue: String,
    #[serde(with = "payload::text")]
    payload: Vec<u8>,
    /// Encoded.
    headers: Option<String>,
    priority: i64,
    settings: JobSettings,
}

impl Compensation {
    pub(crate) fn new(job: &Enqueue<'_>) -> Self {
        Self {
            queue: job.queue.to_owned(),
            payload: job.payload.to_vec(),
            headers: job.headers.map(str::to_owned),
            priority: job.priority,
            settings: job.settings,
        }
    }

    /// Returns whether both have the same queue and JSON value. A map's keys may be in any order.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let value = |job: &Self| payload::decode::<serde_json::Value>(&job.payload).ok();
        self.queue == other.queue
            && (self.payload == other.payload
                || value(self).is_some_and(|own| Some(own) == value(other)))
    }

    pub(crate) fn to_enqueue(&self) -> Enqueue<'_> {
        Enqueue {
            priority: self.priority,
            headers: self.headers.as_deref(),
            ..Enqueue::new(&self.queue, &self.payload, self.settings)
        }
    }
}
