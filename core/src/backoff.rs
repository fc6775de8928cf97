//! Pauses between retries, and a limit on the warnings about them.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;

/// Time without a further warning after one, at first and at most.
const SILENCE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(300)];

/// Time without a failure after which the next one is a new outage.
const RECOVERED_AFTER: Duration = Duration::from_secs(5);

/// Exponential back-off of a loop that retries. Half of each pause is random, so that processes do not
/// retry in step.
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
    /// Time of the last warning, and the silence after it.
    warned: Option<(Instant, Duration)>,
    /// Time of the first success after the last failure.
    works_since: Option<Instant>,
}

impl Backoff {
    /// Creates a back-off whose pauses double from `first` to `longest`.
    #[must_use]
    pub fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            next: first,
            warned: None,
            works_since: None,
        }
    }

    /// Returns the pause after one more failure.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.longest);
        pause.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Starts again with the first pause, after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
        self.works_since.get_or_insert_with(Instant::now);
    }

    /// Notes the result of a call. `warn` gets the text of a failure that should be logged.
    pub(crate) fn note<T>(&mut self, result: &Result<T, impl Display>, warn: impl FnOnce(&str)) {
        match result {
            Ok(_) => self.reset(),
            Err(error) if self.should_warn() => warn(&format!("{error:#}")),
            Err(_) => {}
        }
    }

    /// Returns `true` if this failure should be logged. Warnings become rarer during an outage, down to
    /// one in five minutes.
    pub fn should_warn(&mut self) -> bool {
        let worked = self.works_since.take().map(|since| since.elapsed());
        let silence = match self.warned.filter(|_| worked < Some(RECOVERED_AFTER)) {
            Some((at, silence)) if at.elapsed() < silence => return false,
            Some((_, silence)) => (silence * 2).min(SILENCE[1]),
            None => SILENCE[0],
        };
        self.warned = Some((Instant::now(), silence));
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
        advance(SILENCE[0]).await;
        assert!(backoff.should_warn());
    }
}
