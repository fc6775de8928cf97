//! Making SQL statements follow a test clock.
//!
//! Statements that read the time normally add `$clock_offset`, in seconds, to the server's clock.
//! With a stopped clock, that parameter is instead the Unix time in microseconds, and the SQL is
//! rewritten not to read the server's clock. Stores with a running clock use the SQL unchanged.

use std::sync::{Arc, LazyLock};

use alkstore::testing::Clock;

use crate::sql::{CLOCK, EXACT_CLOCK, MAX_CLOCK_OFFSET, NOW, SUBSEC_US};
use crate::statement::number_parameters;

const STOPPED_NOW: &str = "($clock_offset::bigint / 1000000)";

/// Each expression that reads the server's clock, and its replacement for a stopped clock.
const STOPPED: [(&str, &str); 5] = [
    (NOW, STOPPED_NOW),
    (CLOCK, STOPPED_NOW),
    (EXACT_CLOCK, "$clock_offset::bigint * 0.000001"),
    (SUBSEC_US, "$clock_offset::bigint % 1000000"),
    // `claim_bounded` interprets a hugely negative offset as a stopped clock.
    (
        ".claim_bounded($clock_offset,",
        ".claim_bounded($clock_offset::bigint - 9223372036854775807,",
    ),
];

/// The latest stopped time, in microseconds, that `claim_bounded` can distinguish from an offset.
const MAX_STOPPED_US: i64 = (1 << 62) - 2;

/// Returns the argument `$clock_offset`.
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
    // The clock offset is always the first parameter, so it has the same number in every statement.
    static NUMBERED: LazyLock<[(String, String); STOPPED.len()]> = LazyLock::new(|| {
        let number = |sql| number_parameters("clock_offset", sql);
        STOPPED.map(|(running, stopped)| (number(running), number(stopped)))
    });
    let replace =
        |text: String, (running, stopped): &(String, String)| text.replace(running, stopped);
    NUMBERED.iter().fold(text.to_string(), replace).into()
}
