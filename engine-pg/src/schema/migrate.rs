//! Migration of the schema.

use std::time::Duration;

use alkstore::engine::{Topic, not_migrated};
use alkstore::{Migrate, Migration, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};

use super::Schema;
use super::inspect::{Found, MARK, VERSION_TABLE, check_encoding, check_server};
use super::reserve::{self, RESERVED_IDS};
use super::revision::{self, NEWEST};
use crate::error::failed;
use crate::notify::{HAS_ROOM, NO_SENDER, encode, internal_channel};
use crate::queue::watermark::{TOOK_LONG, late_jobs};
use crate::sql::literal;
use crate::tx::BEGIN;

/// The migrations from each version to the next, beginning with an empty database.
const MIGRATIONS: [&str; 4] = [
    concat!(include_str!("create.sql"), include_str!("v1.sql")),
    include_str!("v2.sql"),
    include_str!("v3.sql"),
    include_str!("v4.sql"),
];

/// Repairs of a schema that has the newest version but was made by an older release.
pub(super) mod repair {
    /// Drops the single index of pending jobs.
    pub(crate) const DROP_PENDING: &str = "DROP INDEX {schema}.jobs_pending;";
    /// Drops the single index of expiring jobs.
    pub(crate) const DROP_LIFETIME: &str = "DROP INDEX {schema}.jobs_lifetime;";
    /// Creates the missing indexes of pending jobs.
    pub(crate) const PENDING_INDEXES: &str = include_str!("pending_indexes.sql");
    /// Draws the tokens of locks from one sequence. Each lock used to count its own.
    pub(crate) const LOCK_TOKENS: &str = include_str!("lock_tokens.sql");
    /// Creates the functions of unique jobs. They contain the schema's name, which may change, and a
    /// copy of the tables may lack them.
    pub(crate) const UNIQUE_FUNCTIONS: &str = include_str!("unique_functions.sql");
    /// Creates the functions of staged events, for the same reasons.
    pub(crate) const POLICY_FUNCTIONS: &str = concat!(
        include_str!("group_functions.sql"),
        include_str!("key_functions.sql"),
        include_str!("policy_functions.sql")
    );
    pub(crate) const STAGED_FUNCTIONS: &str = include_str!("staged_functions.sql");
    /// Creates the function that reserves ids, for the same reasons.
    pub(crate) const RESERVE_FUNCTION: &str = include_str!("reserve_function.sql");
    /// Creates the functions that producers call, for the same reasons.
    pub(crate) const PRODUCER_FUNCTIONS: &str = concat!(
        include_str!("producer_checks.sql"),
        include_str!("producer_functions.sql")
    );
}

/// Lock timeout for adding the primary key of the version table. The next open tries again.
const KEY_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '500ms'";

pub(super) const MIGRATING: &str = "migrating the schema";

/// Repairs that complete each migration of a new schema.
const COMPLETED_BY: [&[&str]; 4] = [
    &[repair::PENDING_INDEXES, repair::LOCK_TOKENS],
    &[repair::UNIQUE_FUNCTIONS],
    &[],
    &[repair::UNIQUE_FUNCTIONS],
];

impl Schema {
    /// Returns the migrations of a new schema.
    pub(crate) fn migrations(&self) -> Vec<Migration> {
        let steps = std::iter::zip(MIGRATIONS, COMPLETED_BY);
        let sql = steps.map(|(step, rest)| self.text(&[&[step], rest].concat().concat()));
        let mut migrations: Vec<_> = (1..)
            .zip(sql)
            .map(|(version, sql)| Migration::new(version, sql))
            .collect();
        let additive =
            |(number, sql): (_, String)| Migration::additive(number, self.text(&with_locks(&sql)));
        let mut revisions: Vec<_> = revision::after(0).collect();
        if let Some((_, first)) = revisions.first_mut() {
            first.insert_str(0, &self.early_repairs());
        }
        migrations.extend(revisions.into_iter().map(additive));
        migrations
    }

    /// Returns the repairs of version 1 with their conditions, for a tool that cannot inspect the schema.
    fn early_repairs(&self) -> String {
        let quote = format!("$repair_{:x}$", self.hash());
        let quoted = |sql| format!("{quote}\n{sql}{quote}");
        include_str!("early_schema.sql")
            .replace("{pending_indexes}", &quoted(repair::PENDING_INDEXES))
            .replace("{lock_tokens}", &quoted(repair::LOCK_TOKENS))
    }

    /// Returns the text of a step with the names of this schema.
    pub(super) fn text(&self, step: &str) -> String {
        let schema = self.quoted();
        crate::queue::complete_functions(step)
            .replace("{schema}", &schema)
            .replace("{name}", &literal(&self.name))
            .replace("{late_jobs}", &late_jobs(&schema))
            .replace("{reserved_ids}", &RESERVED_IDS.to_string())
            .replace("{took_long}", TOOK_LONG)
            .replace("{has_room}", HAS_ROOM)
            .replace("{channel}", &literal(&internal_channel(self)))
            .replace(
                "{queue_wake}",
                &literal(&encode(NO_SENDER, Topic::queue(""))),
            )
            .replace(
                "{stream_wake}",
                &literal(&encode(NO_SENDER, Topic::stream(""))),
            )
            .replace("{job_ids}", &literal(&format!("{schema}.jobs_id_seq")))
            .replace("{quote}", &format!("$alkstore_{:x}$", self.hash()))
    }

    /// Migrates the schema to the newest revision, or checks that it has it. Several processes may do so
    /// at once.
    ///
    /// Every statement runs in a transaction and has no name, so a pooler keeps its messages on one
    /// server session. Only a dropped call leaves a transaction open.
    pub(crate) async fn migrate(
        &self,
        connection: &mut PgConnection,
        migrate: Migrate,
        limit: Duration,
    ) -> Result<()> {
        check_server(connection.server_version_num())?;
        begin(connection).await?;
        let found = match check_encoding(connection).await {
            Ok(()) => self.inspect(connection).await,
            Err(error) => Err(error),
        };
        let found = end(connection, found).await?;
        let is_current = found.revision >= NEWEST && found.repairs.is_empty();
        if migrate == Migrate::Check && !is_current {
            return Err(not_migrated(found.revision, NEWEST));
        }
        // Before the migration, which updates the row of the version.
        if found.lacks_key && migrate != Migrate::Check {
            self.add_key(connection).await?;
        }
        if !is_current {
            begin(connection).await?;
            let migrated = self.migrate_alone(connection, limit).await;
            end(connection, migrated).await?;
        }
        if found.can_reserve || !is_current {
            reserve::at_open(connection, &self.quoted()).await?;
        }
        Ok(())
    }

    /// Migrates in the open transaction, while other processes wait.
    async fn migrate_alone(&self, connection: &mut PgConnection, limit: Duration) -> Result<()> {
        let fail = |error| failed(MIGRATING, error);
        // Released with the transaction, which a pooler supports.
        let lock = sqlx::query("SELECT pg_advisory_xact_lock($1)")
            .persistent(false)
            .bind(self.lock_key());
        lock.execute(&mut *connection).await.map_err(fail)?;
        // The server stops when the caller does.
        let limit = i32::try_from(limit.as_millis()).unwrap_or(i32::MAX);
        let limits = format!("SET LOCAL statement_timeout = {limit}");
        let limited = connection.execute(AssertSqlSafe(limits)).await;
        limited.map_err(fail)?;
        let found = self.inspect(connection).await?;
        self.apply(connection, &found).await.map_err(fail)
    }

    async fn apply(&self, connection: &mut PgConnection, found: &Found) -> sqlx::Result<()> {
        let applied = usize::try_from(found.revision).unwrap_or(0);
        let steps = MIGRATIONS.iter().skip(applied).chain(&found.repairs);
        let mut sql: String = steps.copied().collect();
        sql.extend(revision::after(found.revision).map(|(_, step)| step));
        let text = AssertSqlSafe(self.text(&with_locks(&sql)));
        connection.execute(text).await.map(drop)
    }

    /// Adds the primary key that the version table of early schemas lacks. In a publication of all
    /// tables, rows of a table without a key cannot be updated. The schema works without it.
    async fn add_key(&self, connection: &mut PgConnection) -> Result<()> {
        let table = format!("{}.{VERSION_TABLE}", self.quoted());
        let text = format!(
            "{BEGIN}; {KEY_LOCK_TIMEOUT};
             ALTER TABLE {table} ADD PRIMARY KEY (version);
             COMMENT ON TABLE {table} IS '{MARK}';
             COMMIT"
        );
        let added = sqlx::raw_sql(AssertSqlSafe(text));
        if let Err(error) = added.execute(&mut *connection).await {
            tracing::debug!(error = %format_args!("{error:#}"), "the version table still has no primary key");
            let rolled_back = connection.execute("ROLLBACK").await;
            rolled_back.map_err(|error| failed(MIGRATING, error))?;
        }
        Ok(())
    }
}

/// Prepends the statement that stops autovacuum on the tables that `sql` alters.
fn with_locks(sql: &str) -> String {
    let altered = ["ALTER TABLE {schema}.", " ON {schema}."].into_iter();
    let mut tables: Vec<_> = altered
        .flat_map(|prefix| revision::names_after(prefix, sql))
        .collect();
    tables.sort_unstable();
    tables.dedup();
    include_str!("lock_tables.sql").replace("{tables}", &tables.join(" ")) + sql
}

async fn begin(connection: &mut PgConnection) -> Result<()> {
    let begun = connection.execute(BEGIN).await;
    begun.map(drop).map_err(|error| failed(MIGRATING, error))
}

/// Commits the transaction, or rolls it back if its result is an error.
async fn end<T>(connection: &mut PgConnection, result: Result<T>) -> Result<T> {
    let text = if result.is_ok() { "COMMIT" } else { "ROLLBACK" };
    let ended = connection.execute(text).await;
    let value = result?;
    ended.map_err(|error| failed(MIGRATING, error))?;
    Ok(value)
}
