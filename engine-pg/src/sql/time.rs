//! SQL that reads the time and adds durations to it.

use const_format::formatcp;

use super::{MAX, MIN};

/// Caps the clock offset, so that statements can add it to the time without checking for overflow.
pub(crate) const MAX_CLOCK_OFFSET: i64 = i64::MAX - (1 << 40);

/// The server's time in unix seconds at the start of the statement, plus `$clock_offset`.
pub(crate) const NOW: &str = "(floor(date_part('epoch', statement_timestamp()))::bigint \
     + $clock_offset::bigint)";

/// Like [`NOW`], but read when the expression is evaluated. Use this after waiting for a lock.
pub(crate) const CLOCK: &str = "(floor(date_part('epoch', clock_timestamp()))::bigint \
     + $clock_offset::bigint)";

/// Like [`CLOCK`], with fractional seconds.
pub(crate) const EXACT_CLOCK: &str =
    "extract(epoch FROM clock_timestamp()) + $clock_offset::bigint";

/// The fraction of a second that [`NOW`] drops, in microseconds.
pub(crate) const SUBSEC_US: &str =
    "date_part('microseconds', statement_timestamp())::bigint % 1000000";

/// A CTE that evaluates [`NOW`] once. [`SAME_NOW`] reads its value.
pub(crate) const READ_NOW: &str = formatcp!("clock AS MATERIALIZED (SELECT {NOW} AS now)");
pub(crate) const SAME_NOW: &str = "(SELECT now FROM clock)";

/// SQL for saturating `bigint` addition.
pub(crate) fn saturating_add(a: &str, b: &str) -> String {
    format!(
        "CASE WHEN {b} > 0 AND {a} > {MAX} - {b} THEN {MAX} \
         WHEN {b} < 0 AND {a} < {MIN} - {b} THEN {MIN} ELSE {a} + {b} END"
    )
}

/// A shorter form of [`saturating_add`] that requires a non-negative `duration`.
pub(crate) fn add_duration(time: &str, duration: &str) -> String {
    format!("({time} + least({duration}, {MAX} - greatest({time}, 0)))")
}
