//! Restoring the schema after a test suite has emptied or dropped all tables.

use std::collections::BTreeSet;

use rusqlite::{Connection, TransactionBehavior};

use super::{MIGRATED_VERSION, NEWEST, meta, migrations};
use crate::error::{SqlError, SqlResult};

/// Drops the views, and their triggers, left behind after our tables were dropped. Fails if some of
/// the tables still exist.
pub(super) fn drop_views(connection: &Connection) -> SqlResult<()> {
    // Each of our views has an `__alkstore_` trigger, which distinguishes it from the
    // application's.
    let mut statement = connection.prepare(
        "SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view')
             AND name IN (SELECT tbl_name FROM sqlite_schema WHERE name GLOB '__alkstore_*')
             AND name GLOB '*alkstore_*'",
    )?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    for (kind, name) in rows.collect::<Result<Vec<(String, String)>, _>>()? {
        if kind == "table" {
            return Err(SqlError::new(format!(
                "it has the table {name}, but not __alkstore_meta: the table may hold jobs of the \
                 other project named alkstore, on crates.io, so use another file; if this library \
                 created it, restore a backup"
            )));
        }
        connection.execute_batch(&format!("DROP VIEW \"{}\"", name.replace('"', "\"\"")))?;
    }
    Ok(())
}

/// Returns the last migration whose tables, columns, indexes and triggers all exist, apart from
/// those that it dropped, which must be gone.
pub(super) fn infer_revision(connection: &Connection) -> SqlResult<i64> {
    let found = objects(connection)?;
    let model = Connection::open_in_memory()?;
    let mut expected = BTreeSet::new();
    let mut revision = None;
    for migration in migrations() {
        model.execute_batch(&migration.sql)?;
        let before = std::mem::replace(&mut expected, objects(&model)?);
        let mut dropped = before.difference(&expected);
        if expected.is_subset(&found) && !dropped.any(|object| found.contains(object)) {
            revision = Some(migration.version);
        }
    }
    let is_later = revision == Some(NEWEST) && expected != found;
    revision.filter(|_| !is_later).ok_or_else(|| {
        SqlError::new(
            "the table __alkstore_meta has no schema version, and the other tables are \
             incomplete or from a later release: open the database with the release that \
             created it",
        )
    })
}

fn objects(connection: &Connection) -> SqlResult<BTreeSet<(String, Option<String>)>> {
    let mut statement = connection.prepare(
        "SELECT s.name, c.name FROM sqlite_schema s LEFT JOIN pragma_table_info(s.name) c
         WHERE s.name GLOB '__alkstore_*'",
    )?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<Result<_, _>>()?)
}

/// Restores deleted bookkeeping rows. Only takes the write lock if some are missing.
pub(crate) fn restore_rows(connection: &mut Connection) -> SqlResult<()> {
    let has_last_job = connection
        .prepare("SELECT 1 FROM __alkstore_last_job")?
        .exists([])?;
    if has_last_job && meta(connection, "schema_version")?.is_some() {
        return Ok(());
    }
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    transaction.execute_batch(&format!(
        "INSERT OR IGNORE INTO __alkstore_meta
             VALUES ('schema_version', {MIGRATED_VERSION}), ('schema_revision', {NEWEST});
         INSERT INTO __alkstore_last_job
             SELECT (SELECT coalesce(max(id), 0) FROM __alkstore_dead_jobs)
             WHERE NOT EXISTS (SELECT 1 FROM __alkstore_last_job)"
    ))?;
    Ok(transaction.commit()?)
}
