//! The schema and its migrations.
//!
//! The *revision* of a schema is its last migration. Its *version* is the last migration that a
//! release must know to open it.

mod restore;

use alkstore::Migration;
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

pub(crate) use self::restore::restore_rows;
use crate::error::SqlResult;

/// Migrations, each with the version that it leads to.
///
/// The version is stored in a table of this crate: SQLite's `user_version` and `application_id`
/// belong to the application.
const MIGRATIONS: [(i64, &str); 4] = [
    (1, include_str!("schema/v1.sql")),
    // Databases of version 1 have these indexes or earlier ones.
    (2, include_str!("schema/pending.sql")),
    (2, include_str!("schema/v2.sql")),
    (3, include_str!("schema/v3.sql")),
];

/// Additive migrations, numbered on from [`MIGRATIONS`]. In the body of a trigger, `{raise_version}`
/// raises the schema's version to that number.
const REVISIONS: &[&str] = &[
    include_str!("schema/r4_consumers.sql"),
    include_str!("schema/r5_schedule_backoff.sql"),
    include_str!("schema/r6_lock_leases.sql"),
    include_str!("schema/r7_policies.sql"),
    include_str!("schema/r8_cron.sql"),
    concat!(
        include_str!("schema/r9_sql_producers.sql"),
        include_str!("schema/r9_sql_checks.sql"),
        include_str!("schema/r9_sql_unique.sql")
    ),
    include_str!("schema/r10_activity.sql"),
];

/// Version of a new database.
const BASE: i64 = MIGRATIONS[MIGRATIONS.len() - 1].0;

/// Revision that this crate needs, and the greatest version that it opens.
#[allow(clippy::cast_possible_wrap, reason = "the list is short")]
pub(crate) const NEWEST: i64 = BASE + REVISIONS.len() as i64;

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

/// Returns the migrations, each with the statement that stores its version or revision.
pub(crate) fn migrations() -> impl Iterator<Item = Migration> {
    let revisions = (BASE + 1..).zip(REVISIONS);
    versions().chain(revisions.map(|(number, sql)| revision(number, sql)))
}

fn revision(number: i64, sql: &str) -> Migration {
    let raise = format!(
        "UPDATE __alkstore_meta SET value = {number} WHERE key = 'schema_version' AND value < {number}"
    );
    let sql = sql.replace("{raise_version}", &raise);
    let store = "INSERT OR REPLACE INTO __alkstore_meta (key, value)";
    Migration::additive(
        number,
        format!("{sql}\n{store} VALUES ('schema_revision', {number});\n"),
    )
}

fn versions() -> impl Iterator<Item = Migration> {
    (1..=BASE).map(|version| {
        let steps = MIGRATIONS.iter().filter(|(of, _)| *of == version);
        let sql: String = steps.map(|(_, step)| *step).collect();
        Migration::new(
            version,
            format!(
                "{sql}
CREATE TABLE IF NOT EXISTS __alkstore_meta (
    key TEXT PRIMARY KEY, value INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO __alkstore_meta (key, value) VALUES ('schema_version', {version})
    ON CONFLICT (key) DO UPDATE SET value = excluded.value;
"
            ),
        )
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
