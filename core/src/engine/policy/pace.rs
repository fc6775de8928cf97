//! The spacing of claims: the generic cell rate algorithm (GCRA).

use super::{Policy, Rate};

/// Interval below which the delay of a timer and a round trip would cost much of the rate.
const SHORT_INTERVAL_US: i64 = 100_000;

/// Longest delay that later claims make up for.
const MAX_TOLERANCE_US: i64 = 20_000;

/// The spacing of a queue's claims, for engines. Its only state is the time of the next claim. Times are unix
/// microseconds.
///
/// ```
/// use std::time::Duration;
/// use alkstore::{Policy, engine::Pace};
///
/// let pace = Pace::of(&Policy::default().rate(5, Duration::from_secs(1))).unwrap();
/// assert_eq!(pace.allowed(0, 7_000_000), 1);
/// assert_eq!(pace.after(0, 7_000_000, 1), 7_200_000);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pace {
    /// Time between two claims.
    pub interval_us: i64,
    /// Time that a pause saves up for a burst.
    pub credit_us: i64,
    /// Delay of a claim that does not postpone the next ones. The interval is longer by its share of this, so that
    /// no period has more claims than the rate.
    pub tolerance_us: i64,
}

impl Pace {
    /// Returns the spacing of a policy with a rate.
    #[must_use]
    pub fn of(policy: &Policy) -> Option<Self> {
        Self::with(policy.rate, policy.burst)
    }

    /// Returns the spacing of each group of a policy with a rate of groups.
    #[must_use]
    pub fn of_groups(policy: &Policy) -> Option<Self> {
        Self::with(policy.group_rate, None)
    }

    fn with(rate: Option<Rate>, burst: Option<i64>) -> Option<Self> {
        let rate = rate.filter(|rate| rate.claims > 0 && rate.period_ms > 0)?;
        let period = rate.period_ms.saturating_mul(1000);
        let tolerance_us = match period / rate.claims {
            ..SHORT_INTERVAL_US => MAX_TOLERANCE_US.min(period / 50),
            _ => 0,
        };
        let interval_us = period.saturating_add(tolerance_us - 1) / rate.claims + 1;
        let credit_us = interval_us.saturating_mul(burst.unwrap_or(1).max(1) - 1);
        Some(Self {
            interval_us,
            credit_us,
            tolerance_us,
        })
    }

    /// Returns the number of claims that are due.
    #[must_use]
    pub fn allowed(self, next: i64, now: i64) -> i64 {
        let overdue = now.saturating_sub(self.after(next, now, 0));
        overdue.div_euclid(self.interval_us).saturating_add(1)
    }

    /// Returns the time of the next claim after these. Store it without any claim too if it is earlier than `next`:
    /// the clock was set back, or the rate was raised.
    #[must_use]
    pub fn after(self, next: i64, now: i64, claims: i64) -> i64 {
        let saved = now.saturating_sub(self.credit_us);
        // A longer delay was a pause, after which the claims start evenly.
        let is_delay = saved.saturating_sub(next) <= 5 * self.tolerance_us;
        let earliest = saved.saturating_sub(if is_delay { self.tolerance_us } else { 0 });
        let first = next.clamp(earliest, now.saturating_add(self.interval_us));
        first.saturating_add(claims.saturating_mul(self.interval_us))
    }

    /// Does the same for a group, whose claims were allowed when their jobs were opened. So `next` is never brought forward.
    #[must_use]
    pub fn after_opened(self, next: i64, now: i64, claims: i64) -> i64 {
        let first = self.after(next, now, 0).max(next);
        first.saturating_add(claims.saturating_mul(self.interval_us))
    }

    /// Returns the latest time that the next claim of a group can have. A later one shows that the clock was set back, or that
    /// the rate was raised.
    #[must_use]
    pub fn latest(self, now: i64) -> i64 {
        now.saturating_add(self.interval_us)
            .saturating_add(self.tolerance_us)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn late_claims_use_the_rate_and_never_exceed_it() {
        let mut rng = fastrand::Rng::with_seed(1);
        for (rate, burst) in [
            (1_u16, 1_u16),
            (5, 1),
            (11, 1),
            (100, 1),
            (5000, 1),
            (20, 7),
        ] {
            let policy = Policy::default()
                .rate(rate.into(), Duration::from_secs(1))
                .burst(burst.into());
            let pace = Pace::of(&policy).unwrap();
            let (mut next, mut now, mut claims) = (i64::MIN, 0, Vec::new());
            while now < 20_000_000 {
                let allowed = pace.allowed(next, now);
                claims.extend((0..allowed).map(|_| now));
                next = pace.after(next, now, allowed);
                now = next + rng.i64(0..15_000);
            }
            assert!(
                claims.len() >= 18 * usize::from(rate),
                "{policy:?}: {}",
                claims.len()
            );
            let too_many = usize::from(rate + burst);
            assert!(
                claims
                    .windows(too_many)
                    .all(|run| run[too_many - 1] - run[0] >= 1_000_000),
                "{policy:?}"
            );
        }
    }
}
