//! The time by which an engine with one writer judges leases.
//!
//! While a transaction holds the only writer, no lease can be extended, and none can be taken over either.
//! So the clock of leases stands still during a long transaction, and for a short grace after it, in which
//! the waiting heartbeats are written. The deadlines do not change: the lease of a process that has died
//! lapses after the grace, or with the next long transaction.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::runtime::locked;

/// Shortest pause of the clock, and the grace after it. A heartbeat of the shortest lease can wait this long.
const GRACE: Duration = Duration::from_millis(500);

/// Time for which the writer must be found held, so that usual writes of other processes do not count.
const MIN_HELD: Duration = Duration::from_millis(5);

/// The clock of leases for an engine with one writer. Times are unix seconds of the engine's clock.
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
    /// Last moment at which the writer was known to be free.
    free: Moment,
    /// Time since which it is known to be held.
    held: Option<Instant>,
    /// Begin and end of the last pause.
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

    /// Records that a transaction holds the writer: one has begun, or a write has found it in the way.
    pub fn writer_is_held(&self) {
        locked(&self.0).held.get_or_insert_with(Instant::now);
    }

    /// Records that the writer was free: a write or a transaction has got it, or a transaction has ended.
    pub fn writer_is_free(&self, now: i64) {
        let (mut state, at) = (locked(&self.0), Instant::now());
        if state.is_held_long() {
            state.pause = Some((state.free, at));
        }
        (state.free, state.held) = (Moment { at, second: now }, None);
    }

    /// Returns `true` while the clock stands still.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        locked(&self.0).paused_at().is_some()
    }

    /// Returns the second to compare deadlines with: `now`, or the begin of the pause.
    #[must_use]
    pub fn time(&self, now: i64) -> i64 {
        let Some(paused) = locked(&self.0).paused_at() else {
            return now;
        };
        // Only time that has passed is paused, not a clock that was set.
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
