//! Exponential backoff with jitter.

use std::ops::RangeInclusive;

/// Default for a job's `backoff_max_s`.
const MAX_DELAY_S: i64 = 3600;

/// From this attempt on, the cap no longer changes: 63 doublings take any positive base past
/// `i64::MAX`.
const STEADY_ATTEMPT: i64 = 64;

/// Returns the retry delay in seconds.
///
/// The cap starts at `base` and doubles with each further attempt, up to `max`. The delay is chosen
/// uniformly between half the cap (rounded up) and the cap, so that jobs that failed together don't
/// retry together. If `max` is set and `base >= max`, the delay is always `max`.
pub(crate) fn delay(base: i64, max: Option<i64>, attempts: i64) -> i64 {
    fastrand::i64(possible_delays(base, max, attempts))
}

/// Returns the attempts that keep a failing job alive for `seconds`, like [`attempts_to_cover`].
pub(crate) fn attempts_to_retry_for(base: i64, max: Option<i64>, seconds: i64) -> Option<i64> {
    // Delays are added to the current time truncated to a whole second, so the first retry can
    // be up to a second early. Later ones lose no more: they count from at least its due time.
    attempts_to_cover(base, max, seconds.saturating_add(1))
}

/// Returns the fewest attempts whose retry delays add up to at least `seconds`, even if the jitter
/// always picks the shortest delay. Returns `None` if no number is enough, because all delays are
/// zero. Saturates at `i64::MAX`.
pub(crate) fn attempts_to_cover(base: i64, max: Option<i64>, seconds: i64) -> Option<i64> {
    let shortest_delay = |attempts| *possible_delays(base, max, attempts).start();
    let mut attempts = 1;
    let mut uncovered = seconds;
    while uncovered > 0 && attempts < STEADY_ATTEMPT {
        uncovered -= shortest_delay(attempts);
        attempts += 1;
    }
    if uncovered <= 0 {
        return Some(attempts);
    }
    let further_attempts = (uncovered - 1).checked_div(shortest_delay(attempts))? + 1;
    Some(attempts.saturating_add(further_attempts))
}

pub(crate) fn possible_delays(base: i64, max: Option<i64>, attempts: i64) -> RangeInclusive<i64> {
    if let Some(max) = max
        && base >= max
    {
        let constant = max.max(0);
        return constant..=constant;
    }
    let cap = cap(base, max.unwrap_or(MAX_DELAY_S), attempts);
    cap - cap / 2..=cap
}

fn cap(base: i64, max: i64, attempts: i64) -> i64 {
    let doublings = u32::try_from(attempts.saturating_sub(1).max(0)).unwrap_or(u32::MAX);
    let factor = 1_i64
        .checked_shl(doublings)
        .filter(|factor| *factor > 0)
        .unwrap_or(i64::MAX);
    base.max(0).saturating_mul(factor).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rstest::rstest;

    #[rstest]
    #[case(5, 1, 5)]
    #[case(5, 2, 10)]
    #[case(5, 10, 2560)]
    #[case(5, 11, 3600)]
    #[case(5, 62, 3600)]
    #[case(5, 63, 3600)]
    #[case(5, 64, 3600)]
    #[case(5, 65, 3600)]
    #[case(1, i64::MAX, 3600)]
    #[case(i64::MAX, 1, 3600)]
    #[case(0, 30, 0)]
    #[case(7, 0, 7)]
    fn the_cap_doubles_up_to_an_hour(#[case] base: i64, #[case] attempts: i64, #[case] cap_s: i64) {
        assert_eq!(cap(base, MAX_DELAY_S, attempts), cap_s);
    }

    #[test]
    fn the_delay_takes_every_second_from_half_the_cap_to_the_cap() {
        let mut seen: Vec<i64> = (0..2000).map(|_| delay(5, None, 2)).collect();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen, [5, 6, 7, 8, 9, 10]);
        assert!((0..2000).all(|_| (3..=5).contains(&delay(5, None, 1))));
        assert_eq!(delay(0, None, 9), 0);
    }

    #[test]
    fn a_maximum_of_its_own_replaces_the_hour_or_makes_the_delay_constant() {
        assert!((0..200).all(|_| (5_000..=10_000).contains(&delay(5, Some(10_000), 60))));
        assert!((0..200).all(|_| delay(60, Some(60), 7) == 60));
        assert_eq!(delay(60, Some(0), 1), 0);
    }

    #[rstest]
    fn attempts_cover_the_time_with_none_to_spare(
        #[values(1, 2, 5, 60, 7200, i64::MAX)] base: i64,
        #[values(None, Some(1), Some(7), Some(60), Some(i64::MAX))] max: Option<i64>,
    ) {
        for seconds in (1..200).chain([3600, 86_400]) {
            let attempts = attempts_to_cover(base, max, seconds).unwrap();
            let shortest = |attempt| *possible_delays(base, max, attempt).start();
            let worst_case = |attempts| (1..attempts).map(shortest).sum::<i64>();
            assert!(worst_case(attempts) >= seconds, "{seconds} s");
            assert!(worst_case(attempts - 1) < seconds, "{seconds} s");
            let drawn = (1..attempts).map(|attempt| delay(base, max, attempt));
            assert!(drawn.sum::<i64>() >= seconds, "{seconds} s");
        }
    }

    #[rstest]
    #[case(5, None, 0, Some(1))]
    #[case(0, None, 0, Some(1))]
    #[case(0, None, 1, None)]
    #[case(0, Some(60), 1, None)]
    #[case(5, Some(0), i64::MAX, None)]
    #[case(1, Some(1), i64::MAX, Some(i64::MAX))]
    #[case(1, Some(i64::MAX), i64::MAX, Some(65))]
    #[case(i64::MAX, Some(i64::MAX), i64::MAX, Some(2))]
    fn attempts_for_extreme_values(
        #[case] base: i64,
        #[case] max: Option<i64>,
        #[case] seconds: i64,
        #[case] attempts: Option<i64>,
    ) {
        assert_eq!(attempts_to_cover(base, max, seconds), attempts);
    }
}
