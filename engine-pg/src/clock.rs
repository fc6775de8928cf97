//! Making SQL statements follow a test clock.
//!
//! Statements that read the time normally add `$1`, an offset in seconds, to the server's clock.
//! With a stopped clock, `$1` is instead the Unix time in microseconds, and the SQL is rewritten
//! not to read the server's clock. Stores with a running clock use the SQL unchanged.

use std::sync::Arc;

use alkstore::testing::Clock;

use crate::sql::{CLOCK, EXACT_CLOCK, MAX_CLOCK_OFFSET, NOW, SUBSEC_US};

const STOPPED_NOW: &str = "($1::bigint / 1000000)";

/// Each expression that reads the server's clock, and its replacement for a stopped clock.
const STOPPED: [(&str, &str); 5] = [
    (NOW, STOPPED_NOW),
    (CLOCK, STOPPED_NOW),
    (EXACT_CLOCK, "$1::bigint * 0.000001"),
    (SUBSEC_US, "$1::bigint % 1000000"),
    // `claim_bounded` interprets a hugely negative offset as a stopped clock.
    (
        ".claim_bounded($1,",
        ".claim_bounded($1::bigint - 9223372036854775807,",
    ),
];

/// The latest stopped time, in microseconds, that `claim_bounded` can distinguish from an offset.
const MAX_STOPPED_US: i64 = (1 << 62) - 2;

/// Returns the argument `$1`.
pub(crate) fn argument(clock: &Clock) -> i64 {
    let Some((second, subsec)) = clock.stands_at() else {
        return clock.offset_seconds().min(MAX_CLOCK_OFFSET);
    };
    let micros = second.saturating_mul(1_000_000);
    micros
        .saturating_add(subsec.subsec_micros().into())
        .clamp(1, MAX_STOPPED_US)
}

/// Rewrites a statement's SQL if the clock is stopped.
pub(crate) fn text(clock: &Clock, text: Arc<str>) -> Arc<str> {
    if clock.stands_at().is_none() {
        return text;
    }
    let replace = |text: String, (running, stopped): &(&str, &str)| text.replace(running, stopped);
    STOPPED.iter().fold(text.to_string(), replace).into()
}
