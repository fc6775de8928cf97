//! Options of a consumer, and the payload of an event that it skips.

use serde::{Deserialize, Serialize};

use crate::engine::StreamEvent;
use crate::error::{Error, Result};
use crate::options::QueueOpts;

/// Options of a consumer for batches and for events that fail.
///
/// ```
/// use alkstore::worker::ConsumerOpts;
///
/// let opts = ConsumerOpts::default().max_attempts(10).skip_to("skipped orders");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerOpts {
    /// Maximum number of attempts at an event; `None`, the default, is without a limit.
    pub max_attempts: Option<u32>,
    /// Queue that gets a [`SkippedEvent`] after the last attempt. Without it the consumer stops.
    pub skip_to: Option<String>,
    /// Queue options of the jobs in `skip_to`. Default: those of [`QueueOpts::default`].
    pub skip_opts: QueueOpts,
    /// Maximum number of events in a transaction; `None`, the default, is one.
    pub batch: Option<usize>,
}

impl ConsumerOpts {
    /// Lets up to `n` events that are already there share a transaction. A worker refuses 0.
    ///
    /// A batch never waits to fill. It ends with the event that reaches 4 MiB, and with the call of the
    /// handler that ends after 200 ms or after a stop. If it fails or is postponed, it is rolled back
    /// without an attempt, and its events are processed one by one. With
    /// [`max_attempts`](Self::max_attempts()) so are those of the first batch after a start, because
    /// one of them may have ended the process.
    ///
    /// ```
    /// let opts = alkstore::worker::ConsumerOpts::default().batch(50);
    /// ```
    #[must_use]
    pub fn batch(mut self, n: usize) -> Self {
        self.batch = Some(n);
        self
    }

    /// Sets the maximum number of attempts at an event.
    ///
    /// The attempts are stored, so the limit also holds for an event that ends the process. Such an
    /// event gets at least 3 attempts, and may get one more than the limit from each instance. An
    /// attempt that is postponed, or cut off by a stop of the worker, does not count.
    #[must_use]
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Skips an event after the last attempt, and enqueues it as a [`SkippedEvent`] in this queue.
    #[must_use]
    pub fn skip_to(mut self, queue: &str) -> Self {
        self.skip_to = Some(queue.to_owned());
        self
    }

    /// Sets the queue options of the jobs of skipped events. A worker refuses them without
    /// [`skip_to`](Self::skip_to()).
    ///
    /// ```
    /// use alkstore::QueueOpts;
    /// use alkstore::worker::ConsumerOpts;
    ///
    /// let patient = QueueOpts::default().max_attempts(20);
    /// let opts = ConsumerOpts::default().max_attempts(3).skip_to("skipped").skip_opts(patient);
    /// ```
    #[must_use]
    pub fn skip_opts(mut self, opts: QueueOpts) -> Self {
        self.skip_opts = opts;
        self
    }

    /// Validates the options of skips.
    pub(crate) fn check_skips(&self) -> Result<()> {
        match &self.skip_to {
            None if self.skip_opts != QueueOpts::default() => {
                return Err(Error::InvalidArgument {
                    argument: "skip_to",
                    value: "None".to_owned(),
                    reason: "`skip_opts` needs a queue".into(),
                });
            }
            Some(queue) if self.max_attempts.is_none() => {
                tracing::warn!(queue, "`skip_to` has no effect: set `max_attempts` too");
            }
            _ => {}
        }
        self.skip_opts.settings().map(drop)
    }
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
