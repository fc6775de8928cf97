//! Timers for calls that wait behind futures that nobody may be polling.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Limits the delay if all other waiters stop being polled at once.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Paces the waiters of one lock, which must look at it now and then, because a wake can go to a
/// future that is never polled again.
///
/// One waiter's look serves them all. So the more others have looked during a waiter's last pause,
/// the longer its next one is. Unpolled waiters never look, and so slow nobody down.
///
/// ```
/// use std::time::Duration;
///
/// let (rechecks, interval) = (alkstore::engine::Rechecks::default(), Duration::from_millis(10));
/// let mut pauses = rechecks.pauses(interval);
/// assert_eq!(pauses(), interval);
/// ```
#[derive(Debug, Default)]
pub struct Rechecks(AtomicU32);

impl Rechecks {
    /// Returns the function that gives one waiter each of its pauses. They last at least `interval`,
    /// and no longer while it has at most two others beside it.
    pub fn pauses(&self, interval: Duration) -> impl FnMut() -> Duration + Send {
        let mut last_look = None;
        move || {
            let look = self.0.fetch_add(1, Ordering::Relaxed);
            let last = last_look.replace(look);
            let others = last.map_or(0, |last| look.wrapping_sub(last) - 1);
            // Without jitter, calls that arrived together would all look at the same moments.
            let longest = interval.saturating_mul(others / 2).min(MAX_PAUSE);
            longest.mul_f32(fastrand::f32()).max(interval)
        }
    }
}
