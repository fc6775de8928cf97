//! Options of a worker's trims.

use std::time::Duration;

use crate::error::{Error, Result, refused};
use crate::options::{at_least, whole_seconds};

/// Limits for the events of a stream, see [`Worker::trim`](crate::worker::Worker::trim). At least one must
/// be set. An event is deleted if it is beyond either.
///
/// ```
/// let opts = alkstore::worker::TrimOpts::default().max_events(1_000_000);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrimOpts {
    /// Seconds from its publish for which an event is kept.
    pub max_age_s: Option<i64>,
    /// Number of the newest events that are kept.
    pub max_events: Option<i64>,
    /// Events are deleted even if a listed consumer has not processed them.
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
    /// Deletes events that are older than this by the engine's clock, up to the first one that is not. The
    /// age is rounded up to whole seconds.
    #[must_use]
    pub fn max_age(mut self, age: Duration) -> Self {
        self.max_age_s = Some(whole_seconds(age));
        self
    }

    /// Deletes all but this number of the newest events.
    #[must_use]
    pub fn max_events(mut self, events: i64) -> Self {
        self.max_events = Some(events);
        self
    }

    /// Applies the limits to events that consumers have not processed, too. They miss those events.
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
                reason: "a trim needs `max_age` or `max_events`".into(),
            });
        }
        if self.interval.is_zero() {
            return Err(refused("interval", 0, "trims need some time between them"));
        }
        at_least("max_age_s", self.max_age_s.unwrap_or(0), 0)?;
        at_least("max_events", self.max_events.unwrap_or(0), 0)
    }
}
