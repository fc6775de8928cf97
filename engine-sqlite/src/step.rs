//! Splitting bulk operations, such as sweeps and trims, into steps (unrelated to workflow steps).
//!
//! Each step commits separately. It must be short, because it blocks the executor thread and holds
//! the writer lock.

use std::time::{Duration, Instant};

/// Maximum number of rows of one statement. The time limit is checked between statements.
const MAX_ROWS: i64 = 50;
/// Maximum number of payload bytes in one step, unless its first row alone has more.
const MAX_BYTES: i64 = 1 << 20;
/// A step starts no more statements after this long. Committing takes about as long again.
const MAX_TIME: Duration = Duration::from_millis(3);

/// One step's remaining budget of rows, bytes and time.
#[derive(Debug)]
pub(crate) struct Step {
    begun: Instant,
    rows: i64,
    bytes: i64,
    is_new: bool,
    is_over: bool,
}

impl Step {
    /// Begins a step of at most `rows` rows.
    pub(crate) fn new(rows: i64) -> Self {
        Self {
            begun: Instant::now(),
            rows,
            bytes: MAX_BYTES,
            is_new: true,
            is_over: false,
        }
    }

    /// Returns the number of rows for the next statement, or `None` once the step is over.
    pub(crate) fn next(&mut self) -> Option<i64> {
        let late = !self.is_new && self.begun.elapsed() >= MAX_TIME;
        self.is_over |= self.rows <= 0 || self.bytes <= 0 || late;
        (!self.is_over).then(|| self.rows.min(MAX_ROWS))
    }

    /// Charges rows of the given sizes to the budget, and returns how many fit. A row that doesn't
    /// fit ends the step. The step's first row always fits, which guarantees progress.
    pub(crate) fn take(&mut self, sizes: &[i64]) -> i64 {
        let mut taken = 0;
        for size in sizes {
            if *size > self.bytes && !self.is_new {
                self.is_over = true;
                break;
            }
            self.bytes = self.bytes.saturating_sub(*size);
            self.is_new = false;
            taken += 1;
        }
        self.rows -= taken;
        taken
    }

    /// Returns whether a limit ended the step, so that more rows may be left.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}

/// Sleeps about as long as the step took. Other processes poll for SQLite's write lock, and this
/// lets them find it free half the time.
pub(crate) async fn let_others_write(begun: Instant) {
    let (min, max) = (Duration::from_millis(1), Duration::from_millis(20));
    tokio::time::sleep(begun.elapsed().clamp(min, max)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_ends_at_each_of_its_limits() {
        let mut rows = Step::new(MAX_ROWS + 1);
        assert_eq!(rows.next(), Some(MAX_ROWS));
        assert_eq!(rows.take(&[1; 50]), 50);
        assert_eq!(rows.next(), Some(1));
        assert_eq!(rows.take(&[1]), 1);
        assert!(!rows.is_over(), "no limit was reached so far");
        assert_eq!(rows.next(), None);
        assert!(rows.is_over());

        let mut bytes = Step::new(1000);
        assert_eq!(bytes.take(&[MAX_BYTES * 2, 1]), 1, "one row always fits");
        assert_eq!(bytes.next(), None);
        let mut bytes = Step::new(1000);
        assert_eq!(bytes.take(&[MAX_BYTES - 1, 1, 1]), 2);
        assert_eq!(bytes.next(), None);

        let mut time = Step::new(1000);
        time.begun = time
            .begun
            .checked_sub(MAX_TIME)
            .expect("the clock is old enough");
        assert_eq!(time.next(), Some(MAX_ROWS), "a step does something");
        assert_eq!(time.take(&[1]), 1);
        assert_eq!(time.next(), None);
    }
}
