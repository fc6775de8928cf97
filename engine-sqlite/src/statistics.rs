//! Keeping the query planner's statistics off our tables.
//!
//! The application's `ANALYZE` or `PRAGMA optimize` also covers our tables, which are usually
//! almost empty at the time. SQLite then prefers to scan them, and keeps doing so under a backlog.
//! No hint can force a search by rowid. Without statistics SQLite assumes large tables, and our
//! statements are written for that, so we delete the statistics. See `docs/decisions/sqlite.md`.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use const_format::formatcp;
use rusqlite::{Connection, TransactionBehavior};

use crate::error::SqlResult;
use crate::flush::Flusher;
use crate::identity::Identity;
use crate::writer_lock::{WriterGuard, WriterLock};

/// The shortest time between checks. Tables can't outgrow their statistics by much in this time.
const INTERVAL: Duration = Duration::from_millis(100);

/// Selects the statistics tables, which only exist after the first `ANALYZE`.
const TABLES: &str =
    "SELECT name FROM sqlite_schema WHERE name IN ('sqlite_stat1', 'sqlite_stat4')";
const IS_OUR_TABLE: &str = "tbl GLOB '__alkstore_*'";
const HAS_STATISTICS: &str = formatcp!("SELECT 1 FROM sqlite_stat1 WHERE {IS_OUR_TABLE}");

/// Other connections, in any process, only reload their statistics after a schema change.
const CHANGE_SCHEMA: &str =
    "CREATE VIEW __alkstore_reload AS SELECT 1; DROP VIEW __alkstore_reload";

/// Limits how often operations look for statistics.
#[derive(Debug, Default)]
pub(crate) struct StatisticsCheck(Mutex<Option<Instant>>);

impl StatisticsCheck {
    fn is_due(&self) -> bool {
        let mut last = locked(&self.0);
        let is_due = last.is_none_or(|at| at.elapsed() >= INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    fn make_due(&self) {
        *locked(&self.0) = None;
    }

    /// Deletes any statistics if a check is due. A failure, such as a busy database, doesn't
    /// concern the caller's operation, and the next check tries again.
    pub(crate) fn before_write(&self, guard: &WriterGuard, flusher: &Flusher) {
        if !self.is_due() {
            return;
        }
        if flusher.is_log_at_start() {
            // The first commit of a new log would wait for the disk, so leave this to the next write.
            self.make_due();
        } else if let Some(connection) = &mut guard.writer().connection {
            delete(connection).ok();
        }
    }

    /// The same for a read, which never waits for the writer lock.
    pub(crate) fn before_read(
        &self,
        reader: &Connection,
        writer_lock: &Arc<WriterLock>,
        identity: &Identity,
        flusher: &Flusher,
    ) {
        if self.is_due() && exist(reader).unwrap_or(false) {
            // If the lock is taken, the next operation tries again.
            self.make_due();
            if let Some(guard) = writer_lock.try_lock()
                && identity.check().is_ok()
            {
                self.before_write(&guard, flusher);
            }
        }
    }
}

fn exist(connection: &Connection) -> SqlResult<bool> {
    Ok(connection.prepare_cached(TABLES)?.exists([])?
        && connection.prepare_cached(HAS_STATISTICS)?.exists([])?)
}

/// Deletes our tables' statistics. Only takes the write lock if there are any.
pub(crate) fn delete(connection: &mut Connection) -> SqlResult<()> {
    if !exist(connection)? {
        return Ok(());
    }
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let tables: Vec<String> = transaction
        .prepare_cached(TABLES)?
        .query_map([], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    for table in tables {
        transaction.execute(&format!("DELETE FROM {table} WHERE {IS_OUR_TABLE}"), [])?;
    }
    transaction.execute_batch(CHANGE_SCHEMA)?;
    transaction.commit()?;
    // A connection doesn't reload after its own schema change, so tell it to.
    Ok(connection.execute_batch("PRAGMA writable_schema = RESET")?)
}
