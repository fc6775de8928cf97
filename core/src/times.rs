//! Duration constants, and conversions between Unix timestamps and `SystemTime`.

use std::time::{Duration, SystemTime};

use crate::engine::{Job, StreamEvent};

/// One second.
///
/// ```
/// assert_eq!(90 * alkstore::SECOND, std::time::Duration::from_secs(90));
/// ```
pub const SECOND: Duration = Duration::from_secs(1);
/// Sixty seconds.
pub const MINUTE: Duration = Duration::from_secs(60);
/// Sixty minutes.
pub const HOUR: Duration = Duration::from_secs(3600);
/// Exactly 24 hours, regardless of daylight saving time.
pub const DAY: Duration = Duration::from_secs(86_400);

/// Converts to a Unix timestamp, rounding up to a whole second.
pub(crate) fn second_from(time: SystemTime) -> i64 {
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(since) => crate::options::whole_seconds(since),
        Err(before) => 0_i64.saturating_sub_unsigned(before.duration().as_secs()),
    }
}

/// Converts from a Unix timestamp. Returns the epoch if the platform can't represent the time.
pub(crate) fn system_time(second: i64) -> SystemTime {
    let distance = Duration::from_secs(second.unsigned_abs());
    let time = match second {
        0.. => SystemTime::UNIX_EPOCH.checked_add(distance),
        _ => SystemTime::UNIX_EPOCH.checked_sub(distance),
    };
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// # Timestamps
///
/// The job's timestamps as [`SystemTime`]. A time that the platform can't represent is returned as
/// the Unix epoch.
///
/// ```
/// use std::time::{Duration, SystemTime};
///
/// let mut job = alkstore::Job::new(7, "mail", Vec::new());
/// job.run_at = 60;
/// assert_eq!(job.run_time(), SystemTime::UNIX_EPOCH + Duration::from_secs(60));
/// assert_eq!(job.death_time(), None);
/// ```
impl Job {
    /// Returns the time at which the job was enqueued.
    #[must_use]
    pub fn creation_time(&self) -> SystemTime {
        system_time(self.created_at)
    }

    /// Returns the time at which the job is ready.
    #[must_use]
    pub fn run_time(&self) -> SystemTime {
        system_time(self.run_at)
    }

    /// Returns the time at which the job expires.
    #[must_use]
    pub fn expiry_time(&self) -> Option<SystemTime> {
        self.expires_at.map(system_time)
    }

    /// Returns the time of the last claim.
    #[must_use]
    pub fn claim_time(&self) -> Option<SystemTime> {
        self.claimed_at.map(system_time)
    }

    /// Returns the time at which the lease expires.
    #[must_use]
    pub fn claim_expiry_time(&self) -> Option<SystemTime> {
        self.claim_expires_at.map(system_time)
    }

    /// Returns the time at which the job died.
    #[must_use]
    pub fn death_time(&self) -> Option<SystemTime> {
        self.died_at.map(system_time)
    }
}

impl StreamEvent {
    /// Returns the time at which the event was published, or the Unix epoch if the platform can't
    /// represent that time.
    ///
    /// ```
    /// let event = alkstore::StreamEvent::new("orders", 1, Vec::new(), 0);
    /// assert_eq!(event.creation_time(), std::time::SystemTime::UNIX_EPOCH);
    /// ```
    #[must_use]
    pub fn creation_time(&self) -> SystemTime {
        system_time(self.created_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_second_has_a_time() {
        let epoch = SystemTime::UNIX_EPOCH;
        assert_eq!(system_time(-1), epoch - Duration::from_secs(1));
        assert!(system_time(i64::MIN) <= epoch);
        assert!(system_time(i64::MAX) >= epoch);
    }
}
