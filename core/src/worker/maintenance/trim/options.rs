//! Stream retention options.

use std::time::Duration;

use crate::error::{Error, Result, refused};
use crate::options::{at_least, whole_seconds};

/// Retention limits for [`Worker::trim`](crate::worker::Worker::trim).
///
/// Set a maximum age, a maximum number of events or both. Events beyond either limit are deleted.
///
/// ```
/// let opts = alkstore::worker::TrimOpts::default().max_events(1_000_000);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrimOpts {
    /// How long to keep an event after it is published, in seconds.
    pub max_age_s: Option<i64>,
    /// How many of the newest events to keep.
    pub max_events: Option<i64>,
    /// Whether to delete events that a registered consumer hasn't processed yet.
    pub past_consumers: bool,
    /// Approximate time between trims. Default one minute.
    pub interval: Duration,
}

impl Default for TrimOpts {
    fn default() -> Self {
        Self {
            max_age_s: None,
            max_events: None,
            past_consumers: false,
            interval: Duration::from_secs(60),
        }
    }
}

impl TrimOpts {
    /// Deletes events older than `age` by the engine's clock, stopping at the first event that
    /// isn't. The age is rounded up to whole seconds.
    #[must_use]
    pub fn max_age(mut self, age: Duration) -> Self {
        self.max_age_s = Some(whole_seconds(age));
        self
    }

    /// Keeps only this many of the newest events.
    #[must_use]
    pub fn max_events(mut self, events: i64) -> Self {
        self.max_events = Some(events);
        self
    }

    /// Also deletes events that consumers haven't processed yet. Those consumers will miss them.
    #[must_use]
    pub fn past_consumers(mut self) -> Self {
        self.past_consumers = true;
        self
    }

    /// Sets the approximate time before the first trim and between trims.
    #[must_use]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.max_age_s.is_none() && self.max_events.is_none() {
            return Err(Error::InvalidArgument {
                argument: "opts",
                value: "no limit".to_owned(),
                reason: "set `max_age` or `max_events`".into(),
            });
        }
        if self.interval.is_zero() {
            return Err(refused(
                "interval",
                0,
                "the trim interval must be greater than zero",
            ));
        }
        at_least("max_age_s", self.max_age_s.unwrap_or(0), 0)?;
        at_least("max_events", self.max_events.unwrap_or(0), 0)
    }
}
