//! SQL expressions that statements share, and functions that read their rows.

use alkstore::Result;
use alkstore::engine::Results;
use const_format::formatcp;
use sqlx::postgres::PgRow;
use sqlx::{Column as _, Decode, Row as _, Type};

use crate::error::failed;

const READING: &str = "reading the server's answer";

/// The greatest and the least `bigint`.
pub(crate) const MAX: &str = "9223372036854775807";
pub(crate) const MIN: &str = "(-9223372036854775808)::bigint";

/// Maximum clock offset: its sum with the time does not overflow, so statements need not check it.
pub(crate) const MAX_CLOCK_OFFSET: i64 = i64::MAX - (1 << 40);

/// The server's time in unix seconds at the start of the statement, plus the clock offset `$1`.
pub(crate) const NOW: &str = "(floor(date_part('epoch', statement_timestamp()))::bigint \
     + $1::bigint)";

/// The server's time at evaluation, plus the clock offset `$1`. For use after a wait for a lock.
pub(crate) const CLOCK: &str = "(floor(date_part('epoch', clock_timestamp()))::bigint \
     + $1::bigint)";

/// The same with its fraction.
pub(crate) const EXACT_CLOCK: &str = "extract(epoch FROM clock_timestamp()) + $1::bigint";

/// Microseconds since the second of [`NOW`] began.
pub(crate) const SUBSEC_US: &str =
    "date_part('microseconds', statement_timestamp())::bigint % 1000000";

/// A subquery that computes [`NOW`] once, and its value.
pub(crate) const READ_NOW: &str = formatcp!("clock AS MATERIALIZED (SELECT {NOW} AS now)");
pub(crate) const SAME_NOW: &str = "(SELECT now FROM clock)";

/// The sum of two numbers. It saturates.
pub(crate) fn saturating_add(a: &str, b: &str) -> String {
    format!(
        "CASE WHEN {b} > 0 AND {a} > {MAX} - {b} THEN {MAX} \
         WHEN {b} < 0 AND {a} < {MIN} - {b} THEN {MIN} ELSE {a} + {b} END"
    )
}

/// Selects `rows` up to the one at which the sum of `size` reaches `bytes`. The server knows the lengths of
/// values without fetching them.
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

/// The sum of a time and a duration that is not negative. It saturates, and is shorter than
/// [`saturating_add`].
pub(crate) fn add_duration(time: &str, duration: &str) -> String {
    format!("({time} + least({duration}, {MAX} - greatest({time}, 0)))")
}

/// A condition that is always true and sets `lock_timeout` for the transaction, to the argument's
/// milliseconds unless that is 0.
///
/// It takes effect only if it is evaluated before a row is locked, as a condition on the rows to
/// lock or insert is.
pub(crate) fn set_lock_timeout(argument: usize) -> String {
    format!(
        "(SELECT CASE WHEN ${argument}::bigint > 0 \
         THEN set_config('lock_timeout', ${argument}::bigint::text, true) ELSE '' END) IS NOT NULL"
    )
}

/// Returns the names in a list of columns.
pub(crate) fn names(columns: &str) -> impl Iterator<Item = &str> {
    columns.split(',').map(str::trim)
}

/// Returns one parameter for each of the columns, from the number `first` on.
pub(crate) fn parameters(first: usize, columns: &str) -> String {
    let parameters = (first..).zip(names(columns)).map(|(n, _)| format!("${n}"));
    Vec::from_iter(parameters).join(", ")
}

/// Returns the assignments of an upsert that replace the columns.
pub(crate) fn replacing(columns: &str) -> String {
    let assignments = names(columns).map(|name| format!("{name} = excluded.{name}"));
    Vec::from_iter(assignments).join(", ")
}

/// Quotes a name.
pub(crate) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a text. The result is right under any `standard_conforming_strings`.
pub(crate) fn literal(text: &str) -> String {
    let text = text.replace('\'', "''");
    if text.contains('\\') {
        format!("E'{}'", text.replace('\\', "\\\\"))
    } else {
        format!("'{text}'")
    }
}

/// Reads a column by its name.
pub(crate) fn get<T>(row: &PgRow, column: &str) -> Result<T>
where
    T: for<'r> Decode<'r, sqlx::Postgres> + Type<sqlx::Postgres>,
{
    let value = row.try_get(column);
    value.map_err(|error| failed(READING, error))
}

/// Reads the columns of a row by their names. In the order of the statement, each column is found
/// without a search.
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

/// Reads a count.
pub(crate) fn count(row: &PgRow, column: &str) -> Result<u64> {
    get(row, column).map(|count: i64| u64::try_from(count).unwrap_or(0))
}

/// Reads which of `len` items a statement changed, from the positions in the column `ordinal`.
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
