//! The schema and its migrations.
//!
//! A schema's *revision* is the last migration applied. Its *version* is the last migration that a
//! release must understand to open it. A migration sets the version to the previous release's
//! revision, which allows a rolling deploy and its rollback. A new database's version equals its
//! revision. See `docs/decisions/compatibility.md`.

mod marker;
mod restore;

use alkstore::Migration;
use const_format::formatcp;
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

pub(crate) use self::marker::Marker;
pub(crate) use self::restore::restore_rows;
use crate::error::SqlResult;

/// The migrations, numbered from 1. Never edit a released one.
///
/// Each migration records its number in `__alkstore_meta`, because SQLite's `user_version` and
/// `application_id` belong to the application.
const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/01_tables.sql"),
    include_str!("../migrations/02_unique_jobs.sql"),
    include_str!("../migrations/03_paused_queues.sql"),
    include_str!("../migrations/04_consumers.sql"),
    include_str!("../migrations/05_schedule_backoff.sql"),
    include_str!("../migrations/06_lock_leases.sql"),
    include_str!("../migrations/07_policies.sql"),
    include_str!("../migrations/08_cron.sql"),
    include_str!("../migrations/09_sql_producers.sql"),
    include_str!("../migrations/10_activity.sql"),
    include_str!("../migrations/11_consumer_order.sql"),
    include_str!("../migrations/12_join_times.sql"),
    include_str!("../migrations/13_dead_progress.sql"),
    include_str!("../migrations/14_schedule_rules.sql"),
    include_str!("../migrations/15_death_notices.sql"),
    include_str!("../migrations/16_fan_ins_and_group_rates.sql"),
    include_str!("../migrations/17_runs.sql"),
    include_str!("../migrations/18_large_values_and_indexes.sql"),
    include_str!("../migrations/19_workflow_control.sql"),
    include_str!("../migrations/20_sagas.sql"),
    include_str!("../migrations/21_consumer_failures.sql"),
    include_str!("../migrations/22_long_retries.sql"),
    include_str!("../migrations/23_fixed_version.sql"),
];

/// The result of all migrations. Installing it takes a fifth of the time of replaying them, which
/// matters to test suites that create a database for each test.
const CURRENT: &str = include_str!("schema/current.sql");

/// The rows that a new database starts with. Nothing else may draw a salt, because that would change
/// the step keys of running workflows.
const FIRST_ROWS: &str = formatcp!(
    "INSERT INTO __alkstore_meta VALUES ('schema_version', {NEWEST}), ('schema_revision', {NEWEST}), ('step_key_salt', random());
INSERT INTO __alkstore_last_job VALUES (0);"
);

/// Migrations up to this one store their number as the version. Later ones store it as the revision.
const BASE: i64 = 3;

/// The migrations after [`BASE`] leave the version alone, up to this one. The CLI prints a comment
/// above each of them, so changing either constant would change the checksums that users' tools hold.
const LAST_ADDITIVE: i64 = 22;

/// The version that the newest migration sets, which is the previous release's revision.
const MIGRATED_VERSION: i64 = 22;

/// Revision that this crate needs, and the greatest version that it opens.
#[allow(clippy::cast_possible_wrap, reason = "the list is short")]
pub(crate) const NEWEST: i64 = MIGRATIONS.len() as i64;

/// State of a database's schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Schema {
    /// Up to date, possibly with additive migrations from a later release.
    Current,
    /// Needs migrating from the given revision, which is 0 if there is no schema yet.
    Older(i64),
    /// Has the given version, which is too new for this release.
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
    Ok(if revision < NEWEST {
        Schema::Older(revision)
    } else {
        Schema::Current
    })
}

pub(crate) fn migrations() -> impl Iterator<Item = Migration> {
    (1..).zip(MIGRATIONS).map(|(number, &sql)| {
        if number > BASE && number <= LAST_ADDITIVE {
            Migration::additive(number, sql.into())
        } else {
            Migration::new(number, sql.into())
        }
    })
}

/// Returns the SQL that creates the newest schema from nothing.
pub(crate) fn install_sql() -> String {
    // The file's first paragraph says how to regenerate it.
    let start = CURRENT.find("CREATE ").unwrap_or(0);
    format!("{}\n{FIRST_ROWS}\n", &CURRENT[start..])
}

/// Migrates the schema in one transaction. Several processes can do this at once.
pub(crate) fn migrate(connection: &mut Connection, marker: Option<&Marker>) -> SqlResult<Schema> {
    // With foreign keys on, rebuilding a table would cascade into application rows that refer to
    // it. The setting can only change outside a transaction.
    const PRAGMA: &str = "foreign_keys";
    let were_on: bool = connection.pragma_query_value(None, PRAGMA, |row| row.get(0))?;
    connection.pragma_update(None, PRAGMA, false)?;
    let migrated = apply_migrations(connection, marker);
    connection.pragma_update(None, PRAGMA, were_on)?;
    migrated
}

fn apply_migrations(connection: &mut Connection, marker: Option<&Marker>) -> SqlResult<Schema> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    // Another process may have migrated it meanwhile.
    let from = match read(&transaction)? {
        Schema::Older(from) => from,
        other => return Ok(other),
    };
    let _migrating = marker.and_then(Marker::set);
    if from == 0 {
        restore::drop_views(&transaction)?;
        transaction.execute_batch(CURRENT)?;
        transaction.execute_batch(FIRST_ROWS)?;
    } else {
        let additions = application_additions(&transaction)?;
        for migration in migrations().filter(|migration| migration.version > from) {
            transaction.execute_batch(&migration.sql)?;
        }
        // Rebuilding a table drops its indexes and triggers.
        let remaining = application_additions(&transaction)?;
        for sql in additions.iter().filter(|sql| !remaining.contains(sql)) {
            transaction
                .execute_batch(sql)
                .map_err(|error| not_recreated(sql, &error))?;
        }
    }
    transaction.commit()?;
    Ok(Schema::Current)
}

/// Returns the SQL of the indexes and triggers that the application has added to our tables.
fn application_additions(connection: &Connection) -> SqlResult<Vec<String>> {
    let mut query = connection.prepare(
        "SELECT name, sql FROM sqlite_schema WHERE type IN ('index', 'trigger') AND sql IS NOT NULL
             AND lower(tbl_name) GLOB '__alkstore_*'",
    )?;
    let mut additions = Vec::new();
    for row in query.query_map([], |row| <(String, String)>::try_from(row))? {
        let (name, sql) = row?;
        if !is_own_name(&name) {
            additions.push(sql);
        }
    }
    Ok(additions)
}

/// The prefix alone doesn't tell, because people name an index after its table.
fn is_own_name(name: &str) -> bool {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let mut words = MIGRATIONS.iter().flat_map(|sql| sql.split(is_separator));
    name.starts_with("__alkstore_") && words.any(|word| word == name)
}

/// Explains why an application's index or trigger couldn't be recreated. It may use a function or
/// collation that only the application's connections have.
fn not_recreated(sql: &str, error: &rusqlite::Error) -> rusqlite::Error {
    let generic = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_ERROR);
    let message = format!(
        "could not restore `{sql}`: {error}; drop it before upgrading and recreate it afterwards"
    );
    rusqlite::Error::SqliteFailure(
        error.sqlite_error().copied().unwrap_or(generic),
        Some(message),
    )
}

/// Reads the schema version. Returns 0 if there is no schema yet, or `None` if the row was deleted.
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

pub(crate) fn meta(connection: &Connection, key: &str) -> SqlResult<Option<i64>> {
    let sql = "SELECT value FROM __alkstore_meta WHERE key = ?1";
    Ok(connection
        .query_row(sql, [key], |row| row.get(0))
        .optional()?)
}
