//! Finding out whether other connections are writing or have committed.

use rusqlite::Connection;

use crate::error::{SqlError, SqlResult};
use crate::library::{NOOP_CHECKPOINT, has_noop_checkpoint};

/// Reads a number that changes when another connection has committed.
pub(crate) fn data_version(connection: &Connection) -> SqlResult<i64> {
    let mut pragma = connection.prepare_cached("PRAGMA data_version")?;
    Ok(pragma.query_row([], |row| row.get(0))?)
}

/// Returns whether the log is empty or fully checkpointed. Older versions of SQLite can't tell.
pub(crate) fn is_log_at_start(connection: &Connection) -> bool {
    let is_copied = |row: &rusqlite::Row<'_>| Ok(row.get::<_, i64>(1)? == row.get::<_, i64>(2)?);
    let ask = || (connection.prepare_cached(NOOP_CHECKPOINT)?).query_row([], is_copied);
    has_noop_checkpoint() && ask().unwrap_or(false)
}

/// Returns whether another connection holds the write lock.
pub(crate) fn is_locked(connection: &Connection) -> bool {
    try_lock(connection).is_err_and(|failure| failure.is_busy())
}

/// Takes SQLite's write lock and releases it at once.
pub(crate) fn try_lock(connection: &Connection) -> SqlResult<()> {
    connection
        .execute_batch("BEGIN IMMEDIATE; ROLLBACK")
        .map_err(SqlError::from)
}
