//! Incremental cleanup of expired locks and unused notification channels.
//!
//! The writes that create these rows occasionally delete some old ones. They scan the table in name
//! order, a few rows at a time, so no extra index is needed.

use std::sync::Mutex;

use alkstore::engine::locked;
use rusqlite::Connection;

use crate::error::SqlResult;
use crate::executor::{Executor, Value, values};
use crate::topics::unix_micros;

/// Seconds to keep a row after its last use. An expired lock is resumed much sooner, if at all.
pub(crate) const RETENTION_S: i64 = 24 * 60 * 60;

/// Writes per cleanup. Each cleanup examines four times as many rows, so it outpaces new ones.
const WRITES_PER_CLEANUP: u32 = 16;

/// Statements that delete stale rows of one table.
#[derive(Debug)]
pub(crate) struct Statements {
    /// Selects the 64th name after `?1`.
    next: &'static str,
    /// Deletes the rows after the name `?1`, up to `?2`, whose last use was before `?3`.
    delete: &'static str,
}

/// Deletes expired locks. Their tokens are never reused.
pub(crate) const EXPIRED_LOCKS: Statements = Statements {
    next: "SELECT name FROM __alkstore_locks WHERE name > ?1 ORDER BY name LIMIT 1 OFFSET 63",
    delete: "DELETE FROM __alkstore_locks WHERE name > ?1 AND name <= ?2 AND expires_at < ?3",
};

/// Deletes the version rows of channels that haven't been notified recently.
pub(crate) const OLD_CHANNELS: Statements = Statements {
    next: "SELECT name FROM __alkstore_topics WHERE kind = 1 AND name > ?1
         ORDER BY name LIMIT 1 OFFSET 63",
    delete: "DELETE FROM __alkstore_topics
         WHERE kind = 1 AND name > ?1 AND name <= ?2 AND version < ?3",
};

/// A cleanup cursor over one table. It wraps around at the end.
#[derive(Debug)]
pub(crate) struct StaleRows {
    statements: Statements,
    cursor: Mutex<Cursor>,
}

#[derive(Debug, Default)]
struct Cursor {
    /// Number of writes so far.
    writes: u32,
    /// Last name that was checked.
    name: String,
}

/// Returns the version below which a topic's row can be deleted. Versions are timestamps, so a
/// recreated row still gets a higher version than the deleted one.
pub(crate) fn oldest_version_in_use() -> i64 {
    unix_micros().saturating_sub(RETENTION_S * 1_000_000)
}

/// Deletes a bounded number of stale rows from anywhere in the tables, because a short-lived
/// process may exit before its cursor gets far.
pub(crate) fn delete_at_open(connection: &mut Connection, now: i64) -> SqlResult<()> {
    const TABLES: [(&str, &str); 2] = [
        (
            "SELECT 1 FROM __alkstore_locks WHERE expires_at < ?1 LIMIT 1",
            "DELETE FROM __alkstore_locks WHERE token IN
                 (SELECT token FROM __alkstore_locks WHERE expires_at < ?1 LIMIT 1000)",
        ),
        (
            "SELECT 1 FROM __alkstore_topics WHERE version < ?1 LIMIT 1",
            "DELETE FROM __alkstore_topics WHERE (kind, name) IN
                 (SELECT kind, name FROM __alkstore_topics WHERE version < ?1 LIMIT 1000)",
        ),
    ];
    let limits = [now.saturating_sub(RETENTION_S), oldest_version_in_use()];
    for ((any, delete), limit) in TABLES.into_iter().zip(limits) {
        // Read first, to avoid taking the write lock when there is nothing to delete.
        if connection.prepare(any)?.exists([limit])? {
            connection.execute(delete, [limit])?;
        }
    }
    Ok(())
}

impl StaleRows {
    pub(crate) fn new(statements: Statements) -> Self {
        Self {
            statements,
            cursor: Mutex::default(),
        }
    }

    /// Once per [`WRITES_PER_CLEANUP`] calls, advances the cursor and deletes rows last used before
    /// `before`. If the transaction rolls back, the next pass finds those rows again.
    pub(crate) async fn delete_some(&self, conn: &mut Executor<'_>, before: i64) -> SqlResult<()> {
        let Some(after) = self.due() else {
            return Ok(());
        };
        let after = after.as_str();
        let next: Option<String> = conn.first(self.statements.next, &values![after]).await?;
        // Blobs sort after all text in SQLite, so an empty blob means "no upper bound".
        let last = next.as_deref().map_or(Value::Blob(&[]), Value::Text);
        let range = [Value::Text(after), last, Value::Int(before)];
        conn.execute(self.statements.delete, &range).await?;
        locked(&self.cursor).name = next.unwrap_or_default();
        Ok(())
    }

    /// Counts a write, and returns the name to continue after if a cleanup is due.
    fn due(&self) -> Option<String> {
        let mut cursor = locked(&self.cursor);
        cursor.writes = cursor.writes.wrapping_add(1);
        let due = cursor.writes.is_multiple_of(WRITES_PER_CLEANUP);
        due.then(|| cursor.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::run_sync;
    use crate::location::{Location, Role};
    use crate::schema;

    /// Rows last used before this time are stale.
    const LIMIT: i64 = 100;
    const USED: i64 = 200;
    const OLD: i64 = 5000;

    /// Inserts thousands of stale rows among rows in use, and counts the remaining ones.
    fn check_that_only_stale_rows_are_deleted(statements: Statements, insert: &str, left: &str) {
        let location = Location::parse(":memory:").expect("a location");
        let connection = &mut location.connect(Role::Writer).expect("it opens");
        schema::migrate(connection, None).expect("the schema");
        let stale_rows = StaleRows::new(statements);
        let mut write = |name: String, last_use: i64| {
            connection.execute(insert, (name, last_use)).expect("a row");
            run_sync(stale_rows.delete_some(&mut Executor::Sync(connection), LIMIT))
                .expect("deleted");
        };
        for number in 0..USED {
            write(format!("{:04} used", number * OLD / USED), LIMIT);
        }
        for number in 0..OLD {
            write(format!("{number:04}"), LIMIT - 1);
        }
        let count = |sign| -> i64 {
            let count = format!("{left} {sign} {LIMIT}");
            connection
                .query_row(&count, [], |row| row.get(0))
                .expect("a count")
        };
        assert_eq!(count(">="), USED);
        assert!(count("<") < OLD / 2, "{} old rows are left", count("<"));
    }

    #[test]
    fn acquisitions_delete_expired_locks() {
        check_that_only_stale_rows_are_deleted(
            EXPIRED_LOCKS,
            "INSERT INTO __alkstore_locks (name, owner, expires_at) VALUES (?1, 'o', ?2)",
            "SELECT count(*) FROM __alkstore_locks WHERE expires_at",
        );
    }

    #[test]
    fn notifies_delete_old_channels() {
        check_that_only_stale_rows_are_deleted(
            OLD_CHANNELS,
            "INSERT INTO __alkstore_topics (kind, name, version) VALUES (1, ?1, ?2)",
            "SELECT count(*) FROM __alkstore_topics WHERE version",
        );
    }
}
