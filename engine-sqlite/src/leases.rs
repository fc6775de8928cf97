//! The time that lease deadlines are compared with.
//!
//! It pauses while renewals can't get the write lock. It also pauses while a call waits long for its
//! flush, or else a claim could return a job whose lease has already expired.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use alkstore::engine::{LeaseClock, locked};

use crate::settings::Settings;

/// A wait for the disk pauses the clock after this long. Even the shortest lease survives less.
const LONG_WAIT: Duration = Duration::from_millis(250);
/// How long the pause outlasts the wait, so that the caller can renew its lease. It is longer than a
/// transaction takes to pause the writer's clock.
const GRACE_PERIOD: Duration = Duration::from_millis(750);
/// The grace period while a transaction blocks that renewal. Without a limit, a series of long
/// transactions would keep a crashed worker's leases alive.
const BLOCKED_GRACE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Leases {
    settings: Settings,
    writer: LeaseClock,
    flushes: Mutex<FlushWaits>,
}

#[derive(Debug, Default)]
struct FlushWaits {
    /// When the oldest current wait began.
    oldest: Option<Instant>,
    /// The start and end of recent long waits, oldest first.
    ended: VecDeque<(Instant, Instant)>,
}

impl Leases {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            settings: settings.clone(),
            writer: LeaseClock::new(settings.instant().0),
            flushes: Mutex::default(),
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
        self.writer_is_free(self.settings.instant().0);
        self.writer_is_held();
        let result = flush();
        self.writer_is_free(self.settings.instant().0);
        result
    }

    /// Records that the oldest wait for a flush has ended, and when the next oldest began.
    pub(crate) fn set_oldest_flush_wait(&self, since: Option<Instant>) {
        let mut waits = self.waits();
        let ended = std::mem::replace(&mut waits.oldest, since).filter(is_long);
        waits
            .ended
            .extend(ended.map(|start| (start, Instant::now())));
    }

    fn waits(&self) -> MutexGuard<'_, FlushWaits> {
        let mut waits = locked(&self.flushes);
        waits.ended.retain(|(_, end)| match end.elapsed() {
            age if age < GRACE_PERIOD => true,
            age => age < BLOCKED_GRACE_PERIOD && self.writer.is_paused(),
        });
        waits
    }

    /// Returns how far the waits for flushes hold the clock back.
    fn lag(&self) -> Option<Duration> {
        let waits = self.waits();
        let ended = waits.ended.front().map(|(start, _)| *start);
        Some(ended.or(waits.oldest.filter(is_long))?.elapsed())
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.writer.is_paused() || self.lag().is_some()
    }

    /// Converts the engine's time, in unix seconds.
    pub(crate) fn time(&self, now: i64) -> i64 {
        // A stopped test clock doesn't advance during a wait, so leases need no pause.
        if self.settings.clock.stands_at().is_some() {
            return now;
        }
        let paused_at = self.lag().map_or(now, |lag| {
            let (second, subsec) = self.settings.instant();
            let seconds_back =
                lag.as_secs() + u64::from(lag.subsec_nanos() > subsec.subsec_nanos());
            second.saturating_sub_unsigned(seconds_back)
        });
        self.writer.time(now).min(paused_at)
    }
}

fn is_long(since: &Instant) -> bool {
    since.elapsed() >= LONG_WAIT
}
