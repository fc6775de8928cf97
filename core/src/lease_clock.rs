//! Keeps leases from expiring while a long transaction blocks their heartbeats.
//!
//! In a single-writer database, no lease can be renewed while a transaction holds the write lock.
//! Without special handling, healthy workers would find their leases expired afterwards.
//!
//! Nobody can take over a lease during that time either, so it is safe to pause the clock that
//! lease deadlines are compared with. The pause covers the transaction and a short grace period in
//! which the waiting heartbeats are written. Stored deadlines don't change, so a crashed process's
//! lease still expires after the grace period, or with the next long transaction. See
//! `docs/decisions/sqlite.md`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::runtime::locked;

/// How long the write lock must be unavailable before the clock pauses, and the length of the grace
/// period afterwards. Even the shortest lease survives a heartbeat that is this late.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// How long we must see the write lock held, so that other processes' ordinary writes don't count.
const MIN_HELD: Duration = Duration::from_millis(5);

/// The clock that a single-writer engine compares lease deadlines with.
///
/// It pauses during a long transaction and briefly afterwards, so that leases don't expire while
/// their heartbeats wait for the write lock. Times are unix seconds on the engine's clock.
///
/// ```
/// let leases = alkstore::engine::LeaseClock::new(100);
/// leases.writer_is_held();
/// std::thread::sleep(std::time::Duration::from_secs(1));
/// leases.writer_is_free(101);
/// assert_eq!(leases.time(101), 100);
/// ```
#[derive(Debug)]
pub struct LeaseClock(Mutex<State>);

#[derive(Debug)]
struct State {
    /// When the write lock was last known to be free.
    last_free: Timestamp,
    /// When the write lock was first seen to be held after that.
    held_since: Option<Instant>,
    last_pause: Option<Pause>,
}

/// A long transaction that has ended. The clock stays at `start` until [`GRACE_PERIOD`] after
/// `ended_at`.
#[derive(Debug, Clone, Copy)]
struct Pause {
    start: Timestamp,
    ended_at: Instant,
}

/// One point in time, read from both the monotonic clock and the engine's clock.
#[derive(Debug, Clone, Copy)]
struct Timestamp {
    instant: Instant,
    engine_s: i64,
}

impl LeaseClock {
    /// Creates a running clock.
    #[must_use]
    pub fn new(now: i64) -> Self {
        let last_free = Timestamp {
            instant: Instant::now(),
            engine_s: now,
        };
        Self(Mutex::new(State {
            last_free,
            held_since: None,
            last_pause: None,
        }))
    }

    /// Records that the write lock is held. Call this when a transaction begins or blocks a write.
    pub fn writer_is_held(&self) {
        locked(&self.0).held_since.get_or_insert_with(Instant::now);
    }

    /// Records that the write lock was available. Call this when a write or transaction acquires
    /// it, and when a transaction ends.
    pub fn writer_is_free(&self, now: i64) {
        let mut state = locked(&self.0);
        let instant = Instant::now();
        if state.is_blocking_heartbeats() {
            state.last_pause = Some(Pause {
                start: state.last_free,
                ended_at: instant,
            });
        }
        state.last_free = Timestamp {
            instant,
            engine_s: now,
        };
        state.held_since = None;
    }

    /// Returns `true` while the clock is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        locked(&self.0).paused_at().is_some()
    }

    /// Returns the time to compare lease deadlines with: the start of the current pause, or `now`
    /// if the clock is running.
    #[must_use]
    pub fn time(&self, now: i64) -> i64 {
        let Some(paused) = locked(&self.0).paused_at() else {
            return now;
        };
        // If the engine's clock moved further than real time did, it was adjusted. Follow the jump.
        // The extra second allows for both values being rounded down.
        let engine_elapsed_s = now.abs_diff(paused.engine_s);
        let real_elapsed_s = paused.instant.elapsed().as_secs();
        let was_adjusted = engine_elapsed_s > real_elapsed_s + 1;
        if was_adjusted {
            now
        } else {
            paused.engine_s.min(now)
        }
    }
}

impl State {
    /// Returns `true` if the write lock may have been blocking heartbeats for [`GRACE_PERIOD`] or
    /// longer.
    ///
    /// We only notice another process's transaction once it blocks one of our writes, so we assume
    /// that it began when the lock was last free. An idle database doesn't count, since nobody has
    /// seen the lock held.
    fn is_blocking_heartbeats(&self) -> bool {
        self.held_since
            .is_some_and(|since| since.elapsed() >= MIN_HELD)
            && self.last_free.instant.elapsed() >= GRACE_PERIOD
    }

    /// Returns the time at which the clock is paused, or `None` if it is running.
    fn paused_at(&self) -> Option<Timestamp> {
        match self.last_pause {
            Some(pause) if pause.ended_at.elapsed() < GRACE_PERIOD => Some(pause.start),
            _ => self.is_blocking_heartbeats().then_some(self.last_free),
        }
    }
}
