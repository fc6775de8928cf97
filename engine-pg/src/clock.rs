//! The clock of a test in statements.
//!
//! `$1` is the offset of a running clock in seconds. For a stopped clock it is the unix microsecond, and the expressions
//! that read the server's clock are replaced. The statements of other stores stay as they are.

use std::sync::Arc;

use alkstore::testing::Clock;

use crate::sql::{CLOCK, EXACT_CLOCK, MAX_CLOCK_OFFSET, NOW, SUBSEC_US};

const STOPPED_NOW: &str = "($1::bigint / 1000000)";

/// The expressions that read the server's clock, each with its form for a stopped clock.
const STOPPED: [(&str, &str); 5] = [
    (NOW, STOPPED_NOW),
    (CLOCK, STOPPED_NOW),
    (EXACT_CLOCK, "$1::bigint * 0.000001"),
    (SUBSEC_US, "$1::bigint % 1000000"),
    // The function takes an offset this low for a stopped clock.
    (
        ".claim_bounded($1,",
        ".claim_bounded($1::bigint - 9223372036854775807,",
    ),
];

/// Greatest microsecond of a stopped clock that `claim_bounded` tells from an offset.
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

/// Returns the text of a statement for this clock.
pub(crate) fn text(clock: &Clock, text: Arc<str>) -> Arc<str> {
    if clock.stands_at().is_none() {
        return text;
    }
    let replace = |text: String, (running, stopped): &(&str, &str)| text.replace(running, stopped);
    STOPPED.iter().fold(text.to_string(), replace).into()
}
