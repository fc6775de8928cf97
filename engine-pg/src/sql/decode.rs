//! Decoding the rows that statements return.

use alkstore::Result;
use alkstore::engine::Results;
use sqlx::postgres::PgRow;
use sqlx::{Column as _, Decode, Row as _, Type};

use crate::error::failed;

const READING: &str = "reading the server's answer";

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
