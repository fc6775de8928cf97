//! Splitting bulk operations, such as sweeps and trims, into time slices.
//!
//! Each slice commits separately. It must be short, because it blocks the executor thread and holds
//! the writer lock.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::engine::locked;

/// Maximum number of rows of one statement. The time limit is checked between statements.
const MAX_ROWS: i64 = 50;
/// Maximum number of payload bytes in one slice, unless its first row alone has more.
const MAX_BYTES: i64 = 1 << 20;
/// A slice starts no more statements after this long. Committing takes about as long again.
const MAX_TIME: Duration = Duration::from_millis(3);
/// Replaces [`MAX_TIME`] for a slice that is catching up with other writers. It is enough to delete about 10,000
/// small events, and still blocks the executor thread only briefly.
const MAX_CATCH_UP: Duration = Duration::from_millis(25);
/// If others have held the lock for less than this, a normal slice keeps up.
const MIN_CATCH_UP: Duration = Duration::from_millis(1);

/// One slice's remaining budget of rows, bytes and time.
#[derive(Debug)]
pub(crate) struct Budget {
    started: Instant,
    time: Duration,
    rows: i64,
    bytes: i64,
    is_unused: bool,
    is_exhausted: bool,
}

impl Budget {
    /// Starts a time slice of at most `rows` rows.
    pub(crate) fn new(rows: i64) -> Self {
        Self {
            started: Instant::now(),
            time: MAX_TIME,
            rows,
            bytes: MAX_BYTES,
            is_unused: true,
            is_exhausted: false,
        }
    }

    /// Returns the number of rows for the next statement, or `None` once the slice is over.
    pub(crate) fn next_limit(&mut self) -> Option<i64> {
        let is_out_of_time = !self.is_unused && self.started.elapsed() >= self.time;
        self.is_exhausted |= self.rows <= 0 || self.bytes <= 0 || is_out_of_time;
        (!self.is_exhausted).then(|| self.rows.min(MAX_ROWS))
    }

    /// Charges rows of the given sizes to the budget, and returns how many fit. A row that doesn't
    /// fit ends the slice. The slice's first row always fits, which guarantees progress.
    pub(crate) fn charge(&mut self, sizes: &[i64]) -> i64 {
        let mut taken = 0;
        for size in sizes {
            if *size > self.bytes && !self.is_unused {
                self.is_exhausted = true;
                break;
            }
            self.bytes = self.bytes.saturating_sub(*size);
            self.is_unused = false;
            taken += 1;
        }
        self.rows -= taken;
        taken
    }

    /// Returns whether a limit ended the slice, so that more rows may be left.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }
}

/// Lets a trim's slice hold the writer lock for as long as other writers have held it since the previous slice,
/// up to [`MAX_CATCH_UP`].
///
/// One write can publish any number of events, so a trim with slices of a fixed size would fall ever further behind.
/// Equal time is enough, because deleting an event is faster than adding it.
///
/// A store has one of these for all its trims. If a trim stops halfway, the next trim's first slice may be longer
/// than necessary, which is harmless.
#[derive(Debug, Default)]
pub(crate) struct EqualTime {
    /// How long the lock had been held in total when the previous slice ended, if that slice left rows.
    held_at_last_slice: Mutex<Option<Duration>>,
}

impl EqualTime {
    /// Starts a slice of `rows` rows, or a longer one if others have been writing since the previous slice.
    /// `held` is how long the lock has been held in total.
    pub(crate) fn start_slice(&self, rows: i64, held: Duration) -> Budget {
        let before = locked(&self.held_at_last_slice).unwrap_or(held);
        let held_by_others = held.saturating_sub(before);
        if held_by_others < MIN_CATCH_UP {
            return Budget::new(rows);
        }
        let time = held_by_others.clamp(MAX_TIME, MAX_CATCH_UP);
        // Only time should end this slice, so there is no row limit. The byte limit still guards against large
        // payloads, and grows with the time so that small events never reach it.
        Budget {
            time,
            bytes: MAX_BYTES * i64::try_from(time.as_millis()).unwrap_or(1),
            ..Budget::new(i64::MAX)
        }
    }

    pub(crate) fn end_slice(&self, has_rows_left: bool, held: Duration) {
        *locked(&self.held_at_last_slice) = has_rows_left.then_some(held);
    }
}

/// Sleeps about as long as the slice took. Other processes poll for SQLite's write lock, and this
/// lets them find it free half the time.
pub(crate) async fn let_others_write(started: Instant) {
    let_others_write_for(started.elapsed()).await;
}

/// Like [`let_others_write`], with the length of the pause.
pub(crate) async fn let_others_write_for(pause: Duration) {
    let min = Duration::from_millis(1);
    let max = Duration::from_millis(20);
    tokio::time::sleep(pause.clamp(min, max)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_gets_the_time_that_others_have_had_since_the_last_one() {
        let ms = Duration::from_millis;
        let share = EqualTime::default();
        let limits = |held| {
            let budget = share.start_slice(1000, ms(held));
            (budget.time, budget.rows)
        };
        assert_eq!(limits(500), (MAX_TIME, 1000), "the first slice");
        share.end_slice(true, ms(500));
        assert_eq!(limits(500), (MAX_TIME, 1000), "nobody else has written");
        assert_eq!(limits(510), (ms(10), i64::MAX));
        assert_eq!(limits(9000), (MAX_CATCH_UP, i64::MAX));
        share.end_slice(false, ms(9000));
        assert_eq!(limits(9500), (MAX_TIME, 1000), "a new trim");
    }

    #[test]
    fn a_budget_runs_out_at_each_of_its_limits() {
        let mut rows = Budget::new(MAX_ROWS + 1);
        assert_eq!(rows.next_limit(), Some(MAX_ROWS));
        assert_eq!(rows.charge(&[1; 50]), 50);
        assert_eq!(rows.next_limit(), Some(1));
        assert_eq!(rows.charge(&[1]), 1);
        assert!(!rows.is_exhausted(), "no limit was reached so far");
        assert_eq!(rows.next_limit(), None);
        assert!(rows.is_exhausted());

        let mut bytes = Budget::new(1000);
        assert_eq!(bytes.charge(&[MAX_BYTES * 2, 1]), 1, "one row always fits");
        assert_eq!(bytes.next_limit(), None);
        let mut bytes = Budget::new(1000);
        assert_eq!(bytes.charge(&[MAX_BYTES - 1, 1, 1]), 2);
        assert_eq!(bytes.next_limit(), None);

        let mut time = Budget::new(1000);
        time.started = time
            .started
            .checked_sub(MAX_TIME)
            .expect("the clock is old enough");
        assert_eq!(time.next_limit(), Some(MAX_ROWS), "a slice does something");
        assert_eq!(time.charge(&[1]), 1);
        assert_eq!(time.next_limit(), None);
    }
}
