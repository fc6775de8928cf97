//! The seed and the size of the randomized tests, from `ALKSTORE_SEED` and `ALKSTORE_SIZE`.
//!
//! A size is `small` (the default), `large`, or a number in the test's own unit, such as rounds or
//! seconds. Every function panics on an invalid value.
//!
//! `.ci/worker-state` copies this file, so it may only use std.
#![allow(clippy::panic, reason = "only tests call these functions")]

use std::env::{self, VarError};
use std::ops::Range;
use std::str::FromStr;

/// The name of the seed's variable, for messages that say how to repeat a failure.
pub const SEED: &str = "ALKSTORE_SEED";
/// The name of the variable that selects a search's trials by name.
pub const TRIALS: &str = "ALKSTORE_TRIALS";
const SIZE: &str = "ALKSTORE_SIZE";

/// Returns the seed, if one is set.
pub fn seed() -> Option<u64> {
    text(SEED).map(|text| parse(SEED, &text, "a whole number"))
}

/// Returns consecutive seeds, as many as [`size`] says. They start at `first` unless a seed is set.
pub fn seeds(first: u64, small: u64, large: u64) -> Range<u64> {
    let (first, count) = (seed().unwrap_or(first), size(small, large));
    let Some(end) = first.checked_add(count) else {
        panic!("{SEED}={first} is too large for a test that runs {count} seeds");
    };
    first..end
}

/// Returns `small`, `large` or the number that is set as the size.
pub fn size<T: FromStr>(small: T, large: T) -> T {
    size_unless_small(large).unwrap_or(small)
}

/// Like [`size`], but returns `None` for the small size.
pub fn size_unless_small<T: FromStr>(large: T) -> Option<T> {
    match text(SIZE)?.as_str() {
        "small" => None,
        "large" => Some(large),
        other => {
            assert!(other.parse() != Ok(0_u64), "{SIZE} must be at least 1");
            Some(parse(SIZE, other, "`small`, `large` or a whole number"))
        }
    }
}

/// Returns whether the size is the default one.
pub fn is_small() -> bool {
    size_unless_small(0_u64).is_none()
}

/// Returns `ALKSTORE_TRIALS` if set. Otherwise returns `all` at the large size, or the sample size
/// as text.
pub fn trials(small: usize) -> String {
    text(TRIALS).unwrap_or_else(|| match size(small, usize::MAX) {
        usize::MAX => "all".to_owned(),
        sample => sample.to_string(),
    })
}

fn text(variable: &str) -> Option<String> {
    match env::var(variable) {
        Ok(text) => Some(text),
        Err(VarError::NotPresent) => None,
        Err(error) => panic!("{variable}: {error}"),
    }
}

fn parse<T: FromStr>(variable: &str, text: &str, expected: &str) -> T {
    // Some tests count in signed integers, and would do nothing with a negative size.
    assert!(
        text.parse::<u64>().is_ok(),
        "{variable} must be {expected}, but is `{text}`"
    );
    text.parse()
        .unwrap_or_else(|_| panic!("{variable}={text} is too large for this test"))
}
