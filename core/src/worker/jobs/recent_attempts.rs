//! Whether a worker's jobs have recently been slow or failed. See `producer/alerts.rs`.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

/// Jobs count as slow from this average. An even spread then matters more than saving idle workers' claims.
const SLOW_US: u32 = 10_000;
/// The average covers about this many jobs, because the operating system can delay a single quick one.
const WINDOW: u32 = 8;
/// Without this cap, one long job would cause alerts for dozens of quick ones. One capped sample must still raise the
/// average above [`SLOW_US`], or we would miss a host on which only some jobs are slow.
const MAX_SAMPLE_US: u32 = 100_000;

#[derive(Debug, Default)]
pub(super) struct RecentAttempts {
    /// A moving average. Concurrent slots can overwrite each other's samples, which is harmless.
    mean_us: AtomicU32,
    has_failed: AtomicBool,
    /// How many attempts have failed since the last one that succeeded.
    failures_in_a_row: AtomicU32,
}

impl RecentAttempts {
    #[inline]
    pub(super) fn record_duration(&self, time: Duration) {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        let sample = micros.min(MAX_SAMPLE_US);
        let earlier = self.mean_us.load(Relaxed) / WINDOW * (WINDOW - 1);
        self.mean_us.store(earlier + sample / WINDOW, Relaxed);
    }

    pub(super) fn record_failure(&self) {
        self.has_failed.store(true, Relaxed);
        let failures = self.failures_in_a_row().saturating_add(1);
        self.failures_in_a_row.store(failures, Relaxed);
    }

    #[inline]
    pub(super) fn record_success(&self) {
        self.failures_in_a_row.store(0, Relaxed);
    }

    pub(super) fn failures_in_a_row(&self) -> u32 {
        self.failures_in_a_row.load(Relaxed)
    }

    /// Returns whether an attempt has failed since the last call.
    pub(super) fn take_failure(&self) -> bool {
        self.has_failed.swap(false, Relaxed)
    }

    pub(super) fn are_slow(&self) -> bool {
        self.mean_us.load(Relaxed) >= SLOW_US
    }
}
