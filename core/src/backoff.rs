//! Exponential backoff for retry loops, with rate-limited warnings.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;

/// Bounds of the interval between warnings.
const MIN_WARN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_WARN_INTERVAL: Duration = Duration::from_secs(300);

/// After this long without a failure, the next failure counts as a new outage.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);

/// Exponential backoff for a retry loop. Each delay is jittered to between 50% and 100% of its
/// nominal value, so that processes don't retry in lockstep.
///
/// ```
/// # use std::time::Duration;
/// let ms = Duration::from_millis;
/// let mut backoff = alkstore::engine::Backoff::new(ms(10), ms(200));
/// assert!(backoff.pause() <= ms(10));
/// assert!(backoff.pause() >= ms(10));
/// ```
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
    /// When the last warning was logged, and how long to suppress further ones.
    last_warning: Option<(Instant, Duration)>,
    /// Time of the first success after the last failure.
    healthy_since: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `first` and doubles up to `longest`.
    #[must_use]
    pub fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            next: first,
            last_warning: None,
            healthy_since: None,
        }
    }

    /// Records a failure and returns how long to wait before retrying.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.longest);
        pause.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Records a success, which restores the initial delay.
    pub fn reset(&mut self) {
        self.next = self.first;
        self.healthy_since.get_or_insert_with(Instant::now);
    }

    /// Resets the backoff on success. On failure, passes the message to `warn` if a warning is due.
    pub(crate) fn note<T>(&mut self, result: &Result<T, impl Display>, warn: impl FnOnce(&str)) {
        match result {
            Ok(_) => self.reset(),
            Err(error) if self.should_warn() => warn(&format!("{error:#}")),
            Err(_) => {}
        }
    }

    /// Returns `true` if this failure should be logged. Warnings become rarer during an outage,
    /// down to one in five minutes.
    pub fn should_warn(&mut self) -> bool {
        let healthy_for = self.healthy_since.take().map(|since| since.elapsed());
        let interval = match self
            .last_warning
            .filter(|_| healthy_for < Some(RECOVERED_AFTER))
        {
            Some((at, interval)) if at.elapsed() < interval => return false,
            Some((_, interval)) => (interval * 2).min(MAX_WARN_INTERVAL),
            None => MIN_WARN_INTERVAL,
        };
        self.last_warning = Some((Instant::now(), interval));
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[test]
    fn pauses_grow_to_the_longest() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(500), ms(4000));
        for cap in [500, 1000, 2000, 4000, 4000] {
            assert!((ms(cap / 2)..=ms(cap)).contains(&backoff.pause()));
        }
        backoff.reset();
        assert!(backoff.pause() <= ms(500));
    }

    #[tokio::test(start_paused = true)]
    async fn warnings_become_rare_until_a_lasting_success() {
        let second = Duration::from_secs(1);
        let mut backoff = Backoff::new(second, second);
        let mut warned_at = Vec::new();
        for now in 0..60 {
            warned_at.extend(backoff.should_warn().then_some(now));
            backoff.reset();
            advance(second).await;
        }
        assert_eq!(warned_at, [0, 2, 6, 14, 30]);
        advance(RECOVERED_AFTER).await;
        assert!(backoff.should_warn());
        advance(MIN_WARN_INTERVAL).await;
        assert!(backoff.should_warn());
    }
}
