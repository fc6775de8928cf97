//! Splitting bulk operations, such as sweeps and trims, into time slices.
//!
//! Each slice commits separately. It must be short, because it blocks the executor thread and holds
//! the writer lock.

use std::time::{Duration, Instant};

/// Maximum number of rows of one statement. The time limit is checked between statements.
const MAX_ROWS: i64 = 50;
/// Maximum number of payload bytes in one slice, unless its first row alone has more.
const MAX_BYTES: i64 = 1 << 20;
/// A slice starts no more statements after this long. Committing takes about as long again.
const MAX_TIME: Duration = Duration::from_millis(3);

/// One slice's remaining budget of rows, bytes and time.
#[derive(Debug)]
pub(crate) struct Budget {
    started: Instant,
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
            rows,
            bytes: MAX_BYTES,
            is_unused: true,
            is_exhausted: false,
        }
    }

    /// Returns the number of rows for the next statement, or `None` once the slice is over.
    pub(crate) fn next_limit(&mut self) -> Option<i64> {
        let is_out_of_time = !self.is_unused && self.started.elapsed() >= MAX_TIME;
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

/// Sleeps about as long as the slice took. Other processes poll for SQLite's write lock, and this
/// lets them find it free half the time.
pub(crate) async fn let_others_write(started: Instant) {
    let min = Duration::from_millis(1);
    let max = Duration::from_millis(20);
    tokio::time::sleep(started.elapsed().clamp(min, max)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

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
