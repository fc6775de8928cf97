//! An open database's settings and clock.

use std::time::{Duration, SystemTime};

use alkstore::testing::Clock;

/// The options that are still needed after the database is open.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) busy_timeout: Duration,
    pub(crate) readers: usize,
    pub(crate) reread_interval: Duration,
    pub(crate) wake_debounce: Duration,
    /// Whether to use file events on systems that have them.
    pub(crate) file_events: bool,
    pub(crate) clock: Clock,
}

impl Settings {
    /// Returns the engine's clock in unix seconds, and the time since that second began.
    pub(crate) fn instant(&self) -> (i64, Duration) {
        if let Some(instant) = self.clock.stands_at() {
            return instant;
        }
        let host = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let host = host.unwrap_or_default();
        let seconds = i64::try_from(host.as_secs()).unwrap_or(i64::MAX);
        let offset = self.clock.offset_seconds();
        let subsec = Duration::from_nanos(host.subsec_nanos().into());
        (seconds.saturating_add(offset), subsec)
    }
}
