//! SQL fragments that several features share. The submodules have the larger groups, and row decoding.
//!
//! `docs/decisions/postgres-sql.md` explains the idioms that steer the planner, such as `OFFSET 0`.

mod decode;
mod lists;
mod lock_timeout;
mod quote;
mod time;

pub(crate) use decode::{Columns, changed, count, get};
pub(crate) use lists::{names, parameters, replacing};
pub(crate) use lock_timeout::{set_lock_timeout, set_lock_timeout_per_row};
pub(crate) use quote::{MAX_NAME, identifier, literal};
pub(crate) use time::{
    CLOCK, EXACT_CLOCK, MAX_CLOCK_OFFSET, NOW, READ_NOW, SAME_NOW, SUBSEC_US, add_duration,
    saturating_add,
};

/// Sets the isolation level explicitly, because the server's default may differ. The engine needs
/// each statement to see all earlier commits, and the latest version of any row that it locks.
pub(crate) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// The bounds of `bigint`.
pub(crate) const MAX: &str = "9223372036854775807";
pub(crate) const MIN: &str = "(-9223372036854775808)::bigint";

/// Selects `rows` up to and including the one at which the running total of `size` reaches `bytes`.
/// Postgres can get a value's length without fetching the value.
pub(crate) fn within_bytes(rows: &str, order: &str, size: &str, bytes: &str) -> String {
    format!(
        "SELECT * FROM (
             SELECT *, coalesce(sum({size}) OVER (
                 ORDER BY {order} ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
             ), 0) AS before
             FROM ({rows}) AS next
         ) AS next WHERE before < {bytes} ORDER BY {order}"
    )
}

/// The last value of the sequence that the literal `name` names, or null if it is unused. Unlike
/// selecting from the sequence, this needs only `USAGE`.
///
/// From Postgres 18, `pg_sequence_last_value` also returns null to a role without privileges.
/// `currval` then raises the error that earlier Postgres versions do.
pub(crate) fn last_value(name: &str) -> String {
    format!(
        "CASE WHEN has_sequence_privilege({name}::regclass, 'USAGE, SELECT') \
         THEN pg_sequence_last_value({name}::regclass) ELSE currval({name}::regclass) END"
    )
}
