//! Migration of the schema.

use std::time::Duration;

use alkstore::engine::not_migrated;
use alkstore::{Migrate, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};

use super::functions::FUNCTIONS;
use super::inspect::{Found, MARK, VERSION_TABLE, check_encoding, check_server};
use super::migrations::{MIGRATIONS, NEWEST, early_repairs};
use super::{Schema, reserve};
use crate::error::failed;
use crate::tx::BEGIN;

/// Lock timeout for adding the primary key of the version table. The next open tries again.
const KEY_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '500ms'";

pub(super) const MIGRATING: &str = "migrating the schema";

impl Schema {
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
        // First, so that a schema that is refused or cannot be migrated is safe too.
        if !found.revocations.is_empty() {
            begin(connection).await?;
            let revoked = self.revoke_defaults(connection, limit).await;
            end(connection, revoked).await?;
        }
        let is_current =
            found.revision >= NEWEST && !found.is_early && found.functions.missing.is_empty();
        if migrate == Migrate::Check && !is_current {
            return Err(not_migrated(found.revision, NEWEST));
        }
        // Before the migration, which updates the row of the version.
        if found.lacks_key && migrate != Migrate::Check {
            self.add_key(connection).await?;
        }
        let mut replacements = found.functions.replacements;
        if !is_current {
            begin(connection).await?;
            let migrated = self.migrate_alone(connection, limit).await;
            replacements = end(connection, migrated).await?;
        }
        if !replacements.is_empty() {
            tracing::warn!(
                schema = self.name,
                "functions of the schema differ from those of this release"
            );
        }
        if !replacements.is_empty() && migrate == Migrate::Apply {
            begin(connection).await?;
            let replaced = self.replace_functions(connection, limit).await;
            // The schema has worked with its functions, and this role may not own them.
            if let Err(error) = end(connection, replaced).await {
                tracing::warn!(schema = self.name, error = %format_args!("{error:#}"), "the functions were not replaced");
            }
        }
        if found.can_reserve || !is_current {
            reserve::at_open(connection, &self.quoted()).await?;
        }
        Ok(())
    }

    /// Inspects the schema, and makes other processes wait for the end of the open transaction.
    async fn lock(&self, connection: &mut PgConnection, limit: Duration) -> Result<Found> {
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
        self.inspect(connection).await
    }

    /// Migrates, and creates missing functions. Returns the replacements of those that still differ.
    async fn migrate_alone(
        &self,
        connection: &mut PgConnection,
        limit: Duration,
    ) -> Result<String> {
        let found = self.lock(connection, limit).await?;
        let mut sql = String::from_iter(found.is_early.then(early_repairs));
        sql.extend(
            MIGRATIONS
                .iter()
                .copied()
                .skip(usize::try_from(found.revision).unwrap_or(0)),
        );
        if found.has_remains {
            sql = sql
                .replace("CREATE FUNCTION {", "CREATE OR REPLACE FUNCTION {")
                .replace("CREATE SEQUENCE {", "CREATE SEQUENCE IF NOT EXISTS {");
        }
        self.apply(connection, &sql).await?;
        let functions = self.inspect(connection).await?.functions;
        match functions.missing.is_empty() {
            true => Ok(functions.replacements),
            false => self
                .apply(connection, &FUNCTIONS)
                .await
                .map(|()| String::new()),
        }
    }

    async fn replace_functions(
        &self,
        connection: &mut PgConnection,
        limit: Duration,
    ) -> Result<()> {
        let found = self.lock(connection, limit).await?;
        self.apply(connection, &found.functions.replacements).await
    }

    async fn revoke_defaults(&self, connection: &mut PgConnection, limit: Duration) -> Result<()> {
        let revocations = self.lock(connection, limit).await?.revocations;
        if !revocations.is_empty() {
            tracing::warn!(
                schema = self.name,
                "every role could enqueue and append, as after a restore without grants: revoking that; \
                 grant EXECUTE to the producers again"
            );
            let revoked = connection.execute(AssertSqlSafe(revocations)).await;
            revoked.map_err(|error| failed(MIGRATING, error))?;
        }
        Ok(())
    }

    async fn apply(&self, connection: &mut PgConnection, sql: &str) -> Result<()> {
        let applied = connection.execute(AssertSqlSafe(self.text(&with_locks(sql))));
        applied
            .await
            .map(drop)
            .map_err(|error| failed(MIGRATING, error))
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

/// Prepends the statement that locks all tables that `sql` alters. Each migration locks only its own.
fn with_locks(sql: &str) -> String {
    let altered = ["ALTER TABLE {schema}.", " ON {schema}."].into_iter();
    let mut tables: Vec<_> = altered
        .flat_map(|prefix| sql.split(prefix).skip(1))
        .filter_map(|rest| rest.split([' ', '\r', '\n', '(', ';']).next())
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
