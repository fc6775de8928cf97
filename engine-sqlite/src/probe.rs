//! Finding out whether other connections are writing or have committed.

use rusqlite::{Connection, ffi};

use crate::error::{SqlError, SqlResult};
use crate::library::has_noop_checkpoint;

/// Reads a number that changes when another connection has committed.
pub(crate) fn data_version(connection: &Connection) -> SqlResult<i64> {
    let mut pragma = connection.prepare_cached("PRAGMA data_version")?;
    Ok(pragma.query_row([], |row| row.get(0))?)
}

/// Returns whether the log is empty or fully checkpointed. Older versions of SQLite can't tell.
#[allow(
    unsafe_code,
    reason = "the pragma would be prepared again for every write"
)]
pub(crate) fn is_log_at_start(connection: &Connection) -> bool {
    /// `SQLITE_CHECKPOINT_NOOP`, which older bindings lack.
    const NOOP: i32 = -1;
    let (mut pages, mut copied) = (0, 0);
    // SAFETY: the connection is open and no other thread uses it, and the pointers outlive the call.
    let mut measure = || unsafe {
        let (handle, name) = (connection.handle(), c"main".as_ptr());
        ffi::sqlite3_wal_checkpoint_v2(handle, name, NOOP, &raw mut pages, &raw mut copied)
    };
    has_noop_checkpoint() && measure() == ffi::SQLITE_OK && pages == copied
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
