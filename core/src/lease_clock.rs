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
const GRACE: Duration = Duration::from_millis(500);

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
    free: Moment,
    /// When the write lock was first seen to be held after that.
    held: Option<Instant>,
    /// Start and end of the latest pause, excluding its grace period.
    pause: Option<(Moment, Instant)>,
}

#[derive(Debug, Clone, Copy)]
struct Moment {
    at: Instant,
    second: i64,
}

impl LeaseClock {
    /// Creates a running clock.
    #[must_use]
    pub fn new(now: i64) -> Self {
        let free = Moment {
            at: Instant::now(),
            second: now,
        };
        Self(Mutex::new(State {
            free,
            held: None,
            pause: None,
        }))
    }

    /// Records that the write lock is held. Call this when a transaction begins or blocks a write.
    pub fn writer_is_held(&self) {
        locked(&self.0).held.get_or_insert_with(Instant::now);
    }

    /// Records that the write lock was available. Call this when a write or transaction acquires
    /// it, and when a transaction ends.
    pub fn writer_is_free(&self, now: i64) {
        let (mut state, at) = (locked(&self.0), Instant::now());
        if state.is_held_long() {
            state.pause = Some((state.free, at));
        }
        (state.free, state.held) = (Moment { at, second: now }, None);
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
        let was_set = now.abs_diff(paused.second) > paused.at.elapsed().as_secs() + 1;
        if was_set { now } else { paused.second.min(now) }
    }
}

impl State {
    fn is_held_long(&self) -> bool {
        self.held.is_some_and(|since| since.elapsed() >= MIN_HELD)
            && self.free.at.elapsed() >= GRACE
    }

    fn paused_at(&self) -> Option<Moment> {
        match self.pause {
            Some((begin, end)) if end.elapsed() < GRACE => Some(begin),
            _ => self.is_held_long().then_some(self.free),
        }
    }
}
