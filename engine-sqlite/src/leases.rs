//! The time that lease deadlines are compared with.
//!
//! It pauses while renewals can't get the write lock, and while a flush is stalled. Otherwise a claim
//! that waits for a stalled flush could return a job whose lease has already expired.

use alkstore::engine::LeaseClock;

use crate::settings::Settings;

#[derive(Debug)]
pub(crate) struct Leases {
    settings: Settings,
    writer: LeaseClock,
    disk: LeaseClock,
}

impl Leases {
    pub(crate) fn new(settings: &Settings) -> Self {
        let now = settings.instant().0;
        Self {
            settings: settings.clone(),
            writer: LeaseClock::new(now),
            disk: LeaseClock::new(now),
        }
    }

    /// See [`LeaseClock::writer_is_held`].
    pub(crate) fn writer_is_held(&self) {
        self.writer.writer_is_held();
    }

    /// See [`LeaseClock::writer_is_free`].
    pub(crate) fn writer_is_free(&self, now: i64) {
        self.writer.writer_is_free(now);
    }

    /// Runs a flush during which the caller holds the writer lock.
    pub(crate) fn pause_writer_for<T>(&self, flush: impl FnOnce() -> T) -> T {
        self.pause_for(&self.writer, flush)
    }

    /// Runs a flush during which others can write. Only one thread may do this at a time.
    pub(crate) fn pause_disk_for<T>(&self, flush: impl FnOnce() -> T) -> T {
        self.pause_for(&self.disk, flush)
    }

    fn pause_for<T>(&self, clock: &LeaseClock, flush: impl FnOnce() -> T) -> T {
        clock.writer_is_free(self.settings.instant().0);
        clock.writer_is_held();
        let result = flush();
        clock.writer_is_free(self.settings.instant().0);
        result
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.writer.is_paused() || self.disk.is_paused()
    }

    pub(crate) fn time(&self, now: i64) -> i64 {
        self.writer.time(now).min(self.disk.time(now))
    }
}
