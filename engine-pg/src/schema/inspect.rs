//! Inspecting the database before a migration.
//!
//! The application may share the schema, so a familiar name doesn't prove that a table is ours. If
//! one of our names is taken, we refuse to open the store and leave the relation alone.

use alkstore::{Error, Result};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, PgConnection, Row as _};

use super::Schema;
use super::functions::Functions;
use super::migrate::MIGRATING;
use super::migrations::NEWEST;
use crate::error::failed;
use crate::statement::{Sql, arguments};

/// Oldest supported server.
const OLDEST_SERVER: u32 = 140_000;

/// The table that stores the schema version. The table comment [`MARK`] identifies it as ours.
pub(super) const VERSION_TABLE: &str = "schema_version";
pub(super) const MARK: &str = "alkstore";

/// The other tables that exist in every schema version.
const TABLES: [&str; 7] = [
    "jobs",
    "dead_jobs",
    "streams",
    "events",
    "offsets",
    "locks",
    "schedules",
];
/// Relations added later, with the version that introduced each.
const LATER_RELATIONS: [(i64, &str); 4] = [
    (2, "unique_keys"),
    (2, "next_runs"),
    (3, "paused_queues"),
    (4, LATE_JOBS),
];
/// No table owns this sequence, so it survives dropping all the tables.
const LATE_JOBS: &str = "late_jobs_seq";

/// Indexes of pending jobs that only the earliest schemas have.
const OLD_PENDING_INDEXES: [&str; 2] = ["jobs_pending", "jobs_lifetime"];
const TOKEN_SEQUENCE: &str = "locks_token_seq";
/// The tables' own sequences. If one of these names were taken, Postgres would choose another.
const SEQUENCES: [&str; 3] = ["jobs_id_seq", "streams_id_seq", TOKEN_SEQUENCE];

/// State of a schema.
#[derive(Debug, Default)]
pub(super) struct SchemaState {
    /// Last migration that was applied; 0 if there is no schema.
    pub(super) revision: i64,
    /// The version table lacks its primary key, and this role may add it.
    pub(super) lacks_key: bool,
    /// `reserve_ids` and `should_backfill` exist and use the schema's current name.
    pub(super) can_reserve: bool,
    /// The pending indexes or lock tokens still have their earliest layout, and need repair.
    pub(super) is_early: bool,
    /// All tables were dropped, but sequences and functions remain.
    pub(super) has_leftovers: bool,
    /// Some [`triggers`](super::triggers) are no longer enabled as we created them.
    pub(super) has_altered_triggers: bool,
    /// Functions to repair. Empty unless this role owns the tables and the revision is [`NEWEST`].
    pub(super) functions: Functions,
    /// SQL to revoke default `PUBLIC` grants on functions. Empty unless this role owns the tables.
    pub(super) revocations: String,
}

/// The first revision that `latest_migration` records.
const RECORDED_IN_FUNCTION: i64 = 32;

/// A relation with one of the names we use. It may belong to the application.
#[derive(Debug)]
struct Relation {
    name: String,
    marked: bool,
    /// It is a table that this role may alter.
    owned: bool,
    has_key: bool,
}

impl Schema {
    /// Inspects the schema. Fails if it has relations that the library did not make.
    pub(super) async fn inspect(&self, connection: &mut PgConnection) -> Result<SchemaState> {
        let fail = |error| failed(MIGRATING, error);
        let relations = self.relations(connection).await.map_err(fail)?;
        let Some(first) = relations.first() else {
            return Ok(SchemaState::default());
        };
        if relations.len() == 1
            && first.name == LATE_JOBS
            && self.counts_late_jobs(connection).await.map_err(fail)?
        {
            return Ok(SchemaState {
                has_leftovers: true,
                ..SchemaState::default()
            });
        }
        let exists = |name: &str| relations.iter().any(|relation| relation.name == name);
        let version_table = relations.iter().find(|table| table.name == VERSION_TABLE);
        let complete = TABLES.iter().all(|name| exists(name));
        let Some(version_table) = version_table.filter(|table| table.marked || complete) else {
            return Err(self.name_conflict(&first.name));
        };
        let (version, revision) = match self.stored_version(connection).await.map_err(fail)? {
            // A logical subscriber receives its publisher's row, but none of the schema changes.
            Some((version, stored @ RECORDED_IN_FUNCTION..=NEWEST)) => {
                let applied = self.recover_revision(connection).await.map_err(fail)?;
                (
                    version,
                    applied.map_or(stored, |applied| applied.min(stored)),
                )
            }
            Some(stored) => stored,
            // The tables were truncated. The schema may have been created at this revision, so
            // assume that the version equals it.
            None if complete => {
                let added = LATER_RELATIONS.iter().filter(|(_, name)| exists(name));
                let base = added.map(|(version, _)| *version).max().unwrap_or(1);
                let revision = self.recover_revision(connection).await.map_err(fail)?;
                let revision = revision.unwrap_or(base);
                (revision, revision)
            }
            None => (0, 0),
        };
        if version == 0 {
            return Err(self.name_conflict(VERSION_TABLE));
        }
        if version > NEWEST {
            return Err(too_new(version));
        }
        let is_foreign = |(added, name): &&(i64, &str)| version < *added && exists(name);
        if let Some((_, name)) = LATER_RELATIONS.iter().find(is_foreign) {
            return Err(self.name_conflict(name));
        }
        let functions = self.compare_functions(connection).await.map_err(fail)?;
        if version_table.owned && revision > NEWEST && !functions.missing.is_empty() {
            return Err(Error::database(
                "the schema is missing functions and was migrated by a later release",
                format!(
                    "it has revision {revision}: open it once with the release that migrated it"
                ),
            ));
        }
        Ok(SchemaState {
            revision,
            has_leftovers: false,
            has_altered_triggers: !self.trigger_repairs(connection).await?.is_empty(),
            lacks_key: version_table.owned && !version_table.has_key,
            can_reserve: !functions.missing.contains(&"reserve_ids")
                && !functions.missing.contains(&"should_backfill"),
            is_early: OLD_PENDING_INDEXES.into_iter().any(exists) || !exists(TOKEN_SEQUENCE),
            functions: if version_table.owned && revision == NEWEST {
                functions
            } else {
                Functions::default()
            },
            revocations: if version_table.owned {
                self.revocations(connection).await.map_err(fail)?
            } else {
                String::new()
            },
        })
    }

    /// Returns whether `count_late_job` exists, which shows that [`LATE_JOBS`] is our sequence.
    async fn counts_late_jobs(&self, connection: &mut PgConnection) -> sqlx::Result<bool> {
        let text = "SELECT EXISTS (SELECT FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
             WHERE nspname = $schema AND proname = 'count_late_job')";
        let exists = Sql::new("schema", text).query_scalar(arguments![schema = &self.name])?;
        exists.persistent(false).fetch_one(connection).await
    }

    /// Reads the version and the revision from their row.
    async fn stored_version(
        &self,
        connection: &mut PgConnection,
    ) -> sqlx::Result<Option<(i64, i64)>> {
        // Use `to_jsonb` because `revision` doesn't exist before the first additive migration.
        let text = format!(
            "SELECT version, coalesce((to_jsonb(stored) ->> 'revision')::bigint, version)
             FROM {}.{VERSION_TABLE} AS stored ORDER BY version DESC",
            self.quoted()
        );
        let stored = sqlx::query_as(AssertSqlSafe(text)).persistent(false);
        stored.fetch_optional(connection).await
    }

    /// Reads the revision from the places that survive truncation: its column's default up to
    /// revision 31, and the body of `latest_migration` afterwards.
    async fn recover_revision(&self, connection: &mut PgConnection) -> sqlx::Result<Option<i64>> {
        let text = "SELECT greatest(pg_get_expr(adbin, adrelid)::bigint, (
                 SELECT substring(prosrc FROM 'RETURN ([0-9]+);')::bigint FROM pg_proc
                 WHERE proname = 'latest_migration' AND pronargs = 0 AND pronamespace = relnamespace
             )) FROM pg_attrdef JOIN pg_class ON pg_class.oid = adrelid
             JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
             WHERE adrelid = $table::regclass AND attname = 'revision'";
        let table = format!("{}.{VERSION_TABLE}", self.quoted());
        let revision = Sql::new("table", text).query_scalar(arguments![table])?;
        revision.persistent(false).fetch_optional(connection).await
    }

    /// Lists the schema's relations that have one of the names we use.
    async fn relations(&self, connection: &mut PgConnection) -> sqlx::Result<Vec<Relation>> {
        // Query the catalog tables directly, because lookup functions may miss recent commits.
        let text = "SELECT relname::text AS name, coalesce(description, '') AS comment,
                 relkind = 'r' AND pg_has_role(relowner, 'USAGE')
                     AND current_setting('transaction_read_only') = 'off' AS owned,
                 EXISTS (
                     SELECT FROM pg_constraint WHERE conrelid = pg_class.oid AND contype = 'p'
                 ) AS has_key
             FROM pg_class
             JOIN pg_namespace ON pg_namespace.oid = relnamespace
             LEFT JOIN pg_description ON objoid = pg_class.oid AND objsubid = 0
                 AND classoid = 'pg_catalog.pg_class'::regclass
             WHERE nspname = $schema AND relname = ANY ($names)
                 -- The application may have an index of such a name on a table of its own.
                 AND (relname <> ALL ($old_indexes) OR EXISTS (
                     SELECT FROM pg_index JOIN pg_class AS jobs ON jobs.oid = indrelid
                     WHERE indexrelid = pg_class.oid AND jobs.relname = 'jobs'
                         AND jobs.relnamespace = pg_class.relnamespace
                 ))
             ORDER BY relname";
        let names = [
            &[VERSION_TABLE][..],
            &OLD_PENDING_INDEXES,
            &TABLES,
            &LATER_RELATIONS.map(|(_, name)| name),
            &SEQUENCES,
        ]
        .concat();
        let arguments = arguments![
            schema = &self.name,
            names,
            old_indexes = OLD_PENDING_INDEXES
        ];
        let query = Sql::new("schema, names, old_indexes", text).query(arguments)?;
        let rows = query.persistent(false).fetch_all(connection);
        let relation = |row: &PgRow| {
            Ok(Relation {
                name: row.try_get("name")?,
                marked: row.try_get::<&str, _>("comment")? == MARK,
                owned: row.try_get("owned")?,
                has_key: row.try_get("has_key")?,
            })
        };
        rows.await?.iter().map(relation).collect()
    }

    fn name_conflict(&self, relation: &str) -> Error {
        Error::database(
            "the schema has relations that alkstore did not create",
            format!(
                "{}.{relation} exists and was left unchanged: choose another schema with \
                 `PostgresOptions::schema` or the CLI's `--schema`",
                self.quoted()
            ),
        )
    }
}

pub(super) fn check_server(version: Option<u32>) -> Result<()> {
    match version {
        Some(version) if version < OLDEST_SERVER => Err(Error::database(
            "the server is too old",
            format!(
                "it has version {}: upgrade it to version {} or newer",
                version / 10_000,
                OLDEST_SERVER / 10_000
            ),
        )),
        _ => Ok(()),
    }
}

/// Fails unless the database can store any Unicode text. `SQL_ASCII` can, as it keeps bytes as is.
pub(super) async fn check_encoding(connection: &mut PgConnection) -> Result<()> {
    let encoding = sqlx::query_scalar::<_, String>("SELECT current_setting('server_encoding')")
        .persistent(false)
        .fetch_one(connection)
        .await
        .map_err(|error| failed(MIGRATING, error))?;
    if ["UTF8", "SQL_ASCII"].contains(&encoding.as_str()) {
        return Ok(());
    }
    Err(Error::database(
        "the database's encoding is not supported",
        format!("it is {encoding}: create the database with ENCODING 'UTF8'"),
    ))
}

fn too_new(version: i64) -> Error {
    Error::database(
        "the schema is newer than this library",
        format!(
            "it has version {version}, and this release supports versions up to {NEWEST}: upgrade \
             alkstore"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_servers_are_refused() {
        let error = check_server(Some(130_023)).expect_err("13 is too old");
        let reason = std::error::Error::source(&error).map(ToString::to_string);
        let reason = reason.expect("the error has a source");
        assert!(reason.contains("version 13: upgrade"), "{reason}");
        assert!(check_server(Some(140_000)).is_ok());
        // Some poolers send no version.
        assert!(check_server(None).is_ok());
    }
}
