//! Migrating and repairing the schema when a store is opened.
//!
//! We first inspect the schema without a lock. To migrate, replace functions or revoke grants, we
//! take an advisory lock and inspect it again, since another process may have done the work
//! meanwhile. See `docs/decisions/compatibility.md`.

use alkstore::engine::{not_migrated, outlined};
use alkstore::{Migrate, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};

use super::batches::batches;
use super::functions::FUNCTIONS;
use super::inspect::{MARK, SchemaState, VERSION_TABLE, check_encoding, check_server};
use super::install::install;
use super::locking::{Deadline, altered_tables, lock_tables};
use super::migrations::{self, NEWEST};
use super::patches::{early_repairs, keep_prebuilt_indexes};
use super::{Schema, TimeLimit, reserve};
use crate::error::failed;
use crate::sql::BEGIN;
use crate::statement::{Sql, arguments};

/// Lock timeout for adding the primary key of the version table. The next open tries again.
const KEY_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '500ms'";

/// Ends the session of a frozen process that holds the migration lock, which would block every other
/// start. It is long enough for a slow client, and leaves the others half of their default timeout.
const IDLE_TIMEOUT: &str = "SET LOCAL idle_in_transaction_session_timeout = '15s'";

/// Lifts the role's `transaction_timeout`, which exists from Postgres 17. Only zero stops the running
/// timer: a longer value wouldn't restart it.
const NO_TRANSACTION_TIMEOUT: &str = "SELECT set_config('transaction_timeout', '0', true)
    WHERE current_setting('transaction_timeout', true) IS NOT NULL";

pub(super) const MIGRATING: &str = "migrating the schema";

impl Schema {
    /// Migrates the schema to the newest revision, or only verifies it under [`Migrate::Check`].
    /// Several processes can call this concurrently. Returns whether the caller should run
    /// [`Schema::backfill`].
    ///
    /// To work through a connection pooler, all statements are unnamed and run in transactions,
    /// which keeps their messages on one server session. A transaction is only left open if the
    /// future is dropped or times out.
    pub(crate) async fn migrate(
        &self,
        connection: &mut PgConnection,
        migrate: Migrate,
        limit: &TimeLimit,
    ) -> Result<bool> {
        let deadline = || Deadline::after(limit.left());
        check_server(connection.server_version_num())?;
        begin(connection).await?;
        let found = match check_encoding(connection).await {
            Ok(()) => self.inspect(connection).await,
            Err(error) => Err(error),
        };
        let found = end(connection, found).await?;
        // Revoke first, so that the schema is protected even if the check or migration fails.
        if !found.revocations.is_empty() {
            begin(connection).await?;
            let revoked = self.revoke_defaults(connection, &deadline()).await;
            end(connection, revoked).await?;
        }
        let is_current =
            found.revision >= NEWEST && !found.is_early && found.functions.missing.is_empty();
        if migrate == Migrate::Check && !is_current {
            return Err(not_migrated(found.revision, NEWEST));
        }
        // Add the key before migrating, because migrations update the version row.
        if found.lacks_key && migrate != Migrate::Check {
            self.add_key(connection).await?;
        }
        let mut replacements = found.functions.replacements;
        if !is_current {
            replacements = outlined(self.upgrade(connection, found.revision, limit)).await?;
        }
        if !replacements.is_empty() {
            tracing::warn!(
                schema = self.name,
                "the schema's functions differ from this release's definitions"
            );
        }
        if !replacements.is_empty() && migrate == Migrate::Apply {
            begin(connection).await?;
            let replaced = self.replace_functions(connection, &deadline()).await;
            // Not fatal: the existing functions have worked so far, and this role may not own them.
            if let Err(error) = end(connection, replaced).await {
                tracing::warn!(schema = self.name, error = %format_args!("{error:#}"), "could not replace the schema's functions");
            }
        }
        if found.has_altered_triggers {
            self.repair_triggers(connection, migrate).await?;
        }
        if found.can_reserve || !is_current {
            return reserve::at_open(connection, &self.quoted()).await;
        }
        Ok(false)
    }

    /// Installs the schema, or upgrades it from revision `start`, in one or more transactions.
    /// Returns SQL to replace any functions that still differ.
    async fn upgrade(
        &self,
        connection: &mut PgConnection,
        start: i64,
        limit: &TimeLimit,
    ) -> Result<String> {
        let mut committed = start;
        for revision in migrations::intermediate_commits(start) {
            let deadline = Deadline::after(limit.left());
            let migrating = async {
                begin(connection).await?;
                let migrated = self.apply_up_to(connection, revision, &deadline).await;
                end(connection, migrated).await
            };
            deadline.enforce(committed, migrating).await?;
            committed = revision;
            limit.restart();
        }
        let deadline = Deadline::after(limit.left());
        let migrating = async {
            begin(connection).await?;
            let migrated = self.migrate_under_lock(connection, &deadline).await;
            end(connection, migrated).await
        };
        let replacements = deadline.enforce(committed, migrating).await?;
        limit.restart();
        Ok(replacements)
    }

    /// Takes the migration lock until the transaction ends, then inspects the schema.
    async fn lock(
        &self,
        connection: &mut PgConnection,
        deadline: &Deadline,
    ) -> Result<SchemaState> {
        let fail = |error| failed(MIGRATING, error);
        // The lock's holder may be waiting for tables, so the role's lock timeout could be too short.
        let limits = format!(
            "{}; SET LOCAL lock_timeout = 0; {IDLE_TIMEOUT}; {NO_TRANSACTION_TIMEOUT}",
            deadline.statement_timeout()
        );
        let limited = connection.execute(AssertSqlSafe(limits)).await;
        limited.map_err(fail)?;
        // Look now, because the lock's holder may be waiting for a vacuum.
        deadline.note_maintenance(self.describe_maintenance(connection).await?);
        // Unlike session locks, transaction locks work through a pooler.
        let lock = Sql::new("key", "SELECT pg_advisory_xact_lock($key)");
        let lock = lock.query(arguments![key = self.lock_key()]);
        let lock = lock.map_err(fail)?.persistent(false);
        lock.execute(&mut *connection).await.map_err(fail)?;
        self.inspect(connection).await
    }

    /// Installs or upgrades the schema and recreates missing functions, under the migration lock.
    /// Returns SQL to replace any functions that still differ.
    async fn migrate_under_lock(
        &self,
        connection: &mut PgConnection,
        deadline: &Deadline,
    ) -> Result<String> {
        let found = self.lock(connection, deadline).await?;
        // Functions that outlived their tables may be from any release, and only the migrations
        // remove the obsolete ones.
        if found.revision == 0 && !found.has_leftovers {
            self.apply(connection, &install()).await?;
            return Ok(String::new());
        }
        let mut sql = String::from_iter(found.is_early.then(early_repairs));
        sql.extend(migrations::after(found.revision));
        sql = keep_prebuilt_indexes(sql);
        if found.has_leftovers {
            sql = sql
                .replace("CREATE FUNCTION {", "CREATE OR REPLACE FUNCTION {")
                .replace("CREATE SEQUENCE {", "CREATE SEQUENCE IF NOT EXISTS {");
        }
        self.apply_with_retries(connection, &sql, deadline).await?;
        let functions = self.inspect(connection).await?.functions;
        if functions.missing.is_empty() {
            return Ok(functions.replacements);
        }
        if altered_tables(&sql).is_empty() {
            self.apply_with_retries(connection, &FUNCTIONS, deadline)
                .await?;
        } else {
            // We hold the migrations' table locks, so retrying would keep clients waiting.
            self.apply(connection, &FUNCTIONS).await?;
        }
        Ok(String::new())
    }

    /// Applies the migrations up to `revision`, unless another process already has.
    async fn apply_up_to(
        &self,
        connection: &mut PgConnection,
        revision: i64,
        deadline: &Deadline,
    ) -> Result<()> {
        let found = self.lock(connection, deadline).await?;
        if !(1..revision).contains(&found.revision) {
            return Ok(());
        }
        let missing = (found.revision..revision).zip(migrations::after(found.revision));
        let mut sql = String::from_iter(found.is_early.then(early_repairs));
        sql.extend(missing.map(|(_, sql)| sql));
        let sql = keep_prebuilt_indexes(sql);
        self.apply_with_retries(connection, &sql, deadline).await
    }

    async fn replace_functions(
        &self,
        connection: &mut PgConnection,
        deadline: &Deadline,
    ) -> Result<()> {
        let found = self.lock(connection, deadline).await?;
        self.apply(connection, &found.functions.replacements).await
    }

    async fn revoke_defaults(
        &self,
        connection: &mut PgConnection,
        deadline: &Deadline,
    ) -> Result<()> {
        let revocations = self.lock(connection, deadline).await?.revocations;
        if !revocations.is_empty() {
            tracing::warn!(
                schema = self.name,
                "revoking PUBLIC access to enqueue and append, which a restore without grants \
                 can leave behind: grant EXECUTE to your producer roles again"
            );
            let revoked = connection.execute(AssertSqlSafe(revocations)).await;
            revoked.map_err(|error| failed(MIGRATING, error))?;
        }
        Ok(())
    }

    pub(super) async fn apply(&self, connection: &mut PgConnection, sql: &str) -> Result<()> {
        // The locks go first and alone, because they are the most likely to be logged as slow.
        let locks = lock_tables(sql);
        for batch in [locks.as_str()].into_iter().chain(batches(sql)) {
            let applied = connection.execute(AssertSqlSafe(self.text(batch))).await;
            applied.map_err(|error| failed(MIGRATING, error))?;
        }
        Ok(())
    }

    /// Adds the version table's primary key, which early schemas lack. Without one, Postgres
    /// rejects updates to the table if it is published for logical replication. The key isn't
    /// otherwise needed, so a failure is only logged.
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

pub(super) async fn begin(connection: &mut PgConnection) -> Result<()> {
    let begun = connection.execute(BEGIN).await;
    begun.map(drop).map_err(|error| failed(MIGRATING, error))
}

/// Commits the transaction, or rolls it back if its result is an error.
pub(super) async fn end<T>(connection: &mut PgConnection, result: Result<T>) -> Result<T> {
    let text = if result.is_ok() { "COMMIT" } else { "ROLLBACK" };
    let ended = connection.execute(text).await;
    let value = result?;
    ended.map_err(|error| failed(MIGRATING, error))?;
    Ok(value)
}
