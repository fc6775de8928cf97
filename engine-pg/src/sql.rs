//! Shared SQL fragments and helpers for decoding rows.
//!
//! `docs/decisions/postgres-sql.md` explains the idioms that steer the planner, such as `OFFSET 0`.

use alkstore::Result;
use alkstore::engine::Results;
use const_format::formatcp;
use sqlx::postgres::PgRow;
use sqlx::{Column as _, Decode, Row as _, Type};

use crate::error::failed;

const READING: &str = "reading the server's answer";

/// Sets the isolation level explicitly, because the server's default may differ. The engine needs
/// each statement to see all earlier commits, and the latest version of any row that it locks.
pub(crate) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Postgres truncates identifiers to this many bytes.
pub(crate) const MAX_NAME: usize = 63;

/// The bounds of `bigint`.
pub(crate) const MAX: &str = "9223372036854775807";
pub(crate) const MIN: &str = "(-9223372036854775808)::bigint";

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

/// A shorter form of [`saturating_add`] that requires a non-negative `duration`.
pub(crate) fn add_duration(time: &str, duration: &str) -> String {
    format!("({time} + least({duration}, {MAX} - greatest({time}, 0)))")
}

/// An always-true SQL condition that sets the transaction's `lock_timeout` without an extra round
/// trip, for [`Statement::waiting`](crate::statement::Statement::waiting). `$lock_timeout` is in
/// milliseconds, and 0 keeps the current setting.
///
/// It must be evaluated before any row is locked, so put it in the `WHERE` clause that selects the
/// rows to lock or insert.
pub(crate) fn set_lock_timeout() -> &'static str {
    formatcp!("(SELECT {LOCK_TIMEOUT_SETTER}) IS NOT NULL")
}

/// Like [`set_lock_timeout`], but evaluated for each row. That is cheaper if there is only one.
pub(crate) fn set_lock_timeout_per_row() -> &'static str {
    formatcp!("{LOCK_TIMEOUT_SETTER} IS NOT NULL")
}

const LOCK_TIMEOUT_SETTER: &str = "CASE WHEN $lock_timeout::bigint > 0 \
     THEN set_config('lock_timeout', $lock_timeout::bigint::text, true) ELSE '' END";

/// Splits a comma-separated list of columns.
pub(crate) fn names(columns: &str) -> impl Iterator<Item = &str> {
    columns.split(',').map(str::trim)
}

/// Returns `$column` for each column.
pub(crate) fn parameters(columns: &str) -> String {
    Vec::from_iter(names(columns).map(|name| format!("${name}"))).join(", ")
}

/// Returns `column = excluded.column` for each column, for use in an upsert.
pub(crate) fn replacing(columns: &str) -> String {
    let assignments = names(columns).map(|name| format!("{name} = excluded.{name}"));
    Vec::from_iter(assignments).join(", ")
}

/// Quotes an identifier.
pub(crate) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string literal, correctly for either value of `standard_conforming_strings`.
pub(crate) fn literal(text: &str) -> String {
    let text = text.replace('\'', "''");
    if text.contains('\\') {
        format!("E'{}'", text.replace('\\', "\\\\"))
    } else {
        format!("'{text}'")
    }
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

/// Reads a column by its name.
pub(crate) fn get<T>(row: &PgRow, column: &str) -> Result<T>
where
    T: for<'r> Decode<'r, sqlx::Postgres> + Type<sqlx::Postgres>,
{
    let value = row.try_get(column);
    value.map_err(|error| failed(READING, error))
}

/// Reads a row's columns by name, avoiding the name lookup when they are read in order.
pub(crate) struct Columns<'r> {
    row: &'r PgRow,
    next: usize,
}

impl<'r> Columns<'r> {
    pub(crate) fn new(row: &'r PgRow) -> Self {
        Self { row, next: 0 }
    }

    pub(crate) fn get<T>(&mut self, name: &str) -> Result<T>
    where
        T: Decode<'r, sqlx::Postgres> + Type<sqlx::Postgres>,
    {
        let next = self.row.columns().get(self.next);
        let value = if next.is_some_and(|next| next.name() == name) {
            self.next += 1;
            self.row.try_get(self.next - 1)
        } else {
            self.row.try_get(name)
        };
        value.map_err(|error| failed(READING, error))
    }
}

pub(crate) fn count(row: &PgRow, column: &str) -> Result<u64> {
    get(row, column).map(|count: i64| u64::try_from(count).unwrap_or(0))
}

/// Returns which of `len` items a statement changed, given their 1-based positions in `ordinal`.
pub(crate) fn changed(rows: &[PgRow], len: usize) -> Result<Results<bool>> {
    let mut changed = Results::from_elem(false, len);
    for row in rows {
        let ordinal: i64 = get(row, "ordinal")?;
        let index = usize::try_from(ordinal - 1).unwrap_or(usize::MAX);
        if let Some(changed) = changed.get_mut(index) {
            *changed = true;
        }
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted() {
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal(r"a\'b"), r"E'a\\''b'");
        assert_eq!(identifier("a \"b\""), "\"a \"\"b\"\"\"");
    }
}
