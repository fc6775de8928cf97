//! The schema and its migrations.
//!
//! The *revision* of a schema is its last migration. Its *version* is the last migration that a
//! release must know to open it.

mod restore;

use alkstore::Migration;
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

pub(crate) use self::restore::restore_rows;
use crate::error::SqlResult;

/// The migrations, numbered from 1. A released one never changes; `schema/current.sql` shows their result.
///
/// Each stores its number in a table of this crate: SQLite's `user_version` and `application_id`
/// belong to the application.
const MIGRATIONS: &[&str] = &[
    include_str!("schema/migrations/01_tables.sql"),
    include_str!("schema/migrations/02_unique_jobs.sql"),
    include_str!("schema/migrations/03_paused_queues.sql"),
    include_str!("schema/migrations/04_consumers.sql"),
    include_str!("schema/migrations/05_schedule_backoff.sql"),
    include_str!("schema/migrations/06_lock_leases.sql"),
    include_str!("schema/migrations/07_policies.sql"),
    include_str!("schema/migrations/08_cron.sql"),
    include_str!("schema/migrations/09_sql_producers.sql"),
    include_str!("schema/migrations/10_activity.sql"),
    include_str!("schema/migrations/11_consumer_order.sql"),
    include_str!("schema/migrations/12_join_times.sql"),
    include_str!("schema/migrations/13_dead_progress.sql"),
    include_str!("schema/migrations/14_schedule_rules.sql"),
    include_str!("schema/migrations/15_death_notices.sql"),
    include_str!("schema/migrations/16_fan_ins_and_group_rates.sql"),
    include_str!("schema/migrations/17_runs.sql"),
];

/// Version of a new database. The migrations after it are additive.
const BASE: i64 = 3;

/// Revision that this crate needs, and the greatest version that it opens.
#[allow(clippy::cast_possible_wrap, reason = "the list is short")]
pub(crate) const NEWEST: i64 = MIGRATIONS.len() as i64;

/// State of a database's schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Schema {
    /// The one that this crate uses, or one with later additive migrations.
    Current,
    /// An older one of this revision, or none (0).
    Older(i64),
    /// Of this version, which is newer than this crate.
    Newer(i64),
}

/// Reads the state of the database's schema.
pub(crate) fn read(connection: &Connection) -> SqlResult<Schema> {
    let revision = match version(connection)? {
        Some(newer) if newer > NEWEST => return Ok(Schema::Newer(newer)),
        Some(older) if older < BASE => older,
        Some(version) => meta(connection, "schema_revision")?.unwrap_or(version),
        None => restore::infer_revision(connection)?,
    };
    Ok(match revision < NEWEST {
        true => Schema::Older(revision),
        false => Schema::Current,
    })
}

pub(crate) fn migrations() -> impl Iterator<Item = Migration> {
    (1..)
        .zip(MIGRATIONS)
        .map(|(number, &sql)| match number > BASE {
            true => Migration::additive(number, sql.into()),
            false => Migration::new(number, sql.into()),
        })
}

/// Migrates the schema in one transaction. Several processes can do this at once.
pub(crate) fn migrate(connection: &mut Connection) -> SqlResult<Schema> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    // Another process may have migrated it meanwhile.
    let from = match read(&transaction)? {
        Schema::Older(from) => from,
        other => return Ok(other),
    };
    if from == 0 {
        restore::drop_views(&transaction)?;
    }
    for migration in migrations().filter(|migration| migration.version > from) {
        transaction.execute_batch(&migration.sql)?;
    }
    transaction.commit()?;
    Ok(Schema::Current)
}

/// Reads the version of the schema; 0 if the database has none of this crate, `None` if its row was deleted.
fn version(connection: &Connection) -> SqlResult<Option<i64>> {
    let known: i64 = connection.query_row(
        "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name = '__alkstore_meta'",
        [],
        |row| row.get(0),
    )?;
    if known == 0 {
        return Ok(Some(0));
    }
    meta(connection, "schema_version")
}

fn meta(connection: &Connection, key: &str) -> SqlResult<Option<i64>> {
    let sql = "SELECT value FROM __alkstore_meta WHERE key = ?1";
    Ok(connection
        .query_row(sql, [key], |row| row.get(0))
        .optional()?)
}
