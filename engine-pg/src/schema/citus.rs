//! Keeping transactions atomic on a Citus coordinator.
//!
//! Citus ignores plain local tables, such as ours, when it chooses whether to commit in two phases.
//! A transaction that writes to them and to one node commits on the node first, so a crash can split it.
//!
//! Any write to a local table in Citus's metadata forces two phases. So we register an empty table, and
//! give each of our tables a statement trigger that deletes from it once per transaction. Triggers
//! cover every driver and SQL producers too. They aren't installed on plain Postgres.

use alkstore::{Error, Migrate, Result};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::Schema;
use crate::error::{failed, is_rejected};
use crate::sql::{identifier, literal};

/// SQL for whether the database has Citus. Queries that name its catalog fail without it.
pub(crate) const IS_INSTALLED: &str = "to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL";

const ON_NODE: &str = "this server is a Citus worker node: connect to the coordinator, or give the node \
    its own store by migrating with citus.enable_ddl_propagation=off";
const WOULD_DISTRIBUTE: &str = "alkstore's tables must be plain tables on the Citus coordinator: migrate with \
    citus.enable_schema_based_sharding=off and citus.use_citus_managed_tables=off";

/// Returns a query for our tables whose writes should force two phases, but don't.
pub(crate) fn unprotected_tables(schema_name: &str) -> String {
    let tables = super::table_names();
    let marker = literal(&format!("{}.two_phase_commit", identifier(schema_name)));
    format!(
        "SELECT relname::text, pg_has_role(relowner, 'USAGE') AS is_owner
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname = {} AND relname IN ({tables}) AND pg_catalog.citus_is_coordinator() AND NOT EXISTS (
            SELECT FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid, pg_catalog.pg_dist_partition
            WHERE tgrelid = pg_class.oid AND tgname = 'two_phase_commit' AND tgenabled = 'A'
                AND strpos(prosrc, {marker}) > 0 AND logicalrelid = to_regclass({marker})
        )",
        literal(schema_name)
    )
}

impl Schema {
    /// Adds any missing triggers. If it can't, it fails, unless this session can't write to a node.
    pub(crate) async fn set_up_citus(
        &self,
        connection: &mut PgConnection,
        migrate: Migrate,
    ) -> Result<()> {
        let fail = |error| failed("setting up two-phase commit on Citus", error);
        if !is_installed(connection).await.map_err(fail)? {
            return Ok(());
        }
        let error = match self.protect_tables(connection, migrate).await {
            Ok(true) => return Ok(()),
            other => other.err(),
        };
        if can_write_to_nodes(connection).await.map_err(fail)? {
            return Err(error.map_or_else(
                || {
                    Error::database(
                        "transactions are not atomic on Citus",
                        "run `alkstore migrate` as the schema's owner",
                    )
                },
                fail,
            ));
        }
        tracing::warn!(
            schema = self.name,
            error = error.map(tracing::field::display),
            "transactions are not atomic on Citus: run `alkstore migrate` as the schema's owner"
        );
        Ok(())
    }

    /// Adds the missing triggers, or returns `false` if the role or `migrate` doesn't allow that.
    /// Each table gets its own transaction, so we can't deadlock with the application.
    async fn protect_tables(
        &self,
        connection: &mut PgConnection,
        migrate: Migrate,
    ) -> sqlx::Result<bool> {
        let tables = connection
            .fetch_all(AssertSqlSafe(unprotected_tables(&self.name)))
            .await?;
        let Some(first) = tables.first() else {
            return Ok(true);
        };
        if migrate != Migrate::Apply || !first.try_get::<bool, _>("is_owner")? {
            return Ok(false);
        }
        let install = format!(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock({}); {}",
            self.lock_key(),
            self.text(include_str!("citus.sql"))
        );
        connection.execute(AssertSqlSafe(install)).await?;
        let schema = self.quoted();
        for table in tables {
            let table = format!("{schema}.{}", table.try_get::<&str, _>("relname")?);
            let text = format!(
                "{};
                CREATE OR REPLACE TRIGGER two_phase_commit BEFORE INSERT OR UPDATE OR DELETE ON {table}
                    WHEN (current_setting('alkstore.two_phase_commit', true) IS DISTINCT FROM 'on')
                    EXECUTE FUNCTION {schema}.force_two_phase_commit();
                ALTER TABLE {table} ENABLE ALWAYS TRIGGER two_phase_commit",
                super::triggers::lock_for_change(&table)
            );
            connection.execute(AssertSqlSafe(text)).await?;
        }
        Ok(true)
    }
}

/// Adds advice to a migration's error if Citus is the likely cause.
pub(crate) async fn explain(connection: &mut PgConnection, error: Error) -> Error {
    if is_rejected(&error)
        && let Ok(Some(advice)) = advice(connection).await
    {
        return Error::database(advice, error);
    }
    error
}

async fn advice(connection: &mut PgConnection) -> sqlx::Result<Option<&'static str>> {
    if !is_installed(connection).await? {
        return Ok(None);
    }
    let text = "SELECT groupid <> 0 AS is_node FROM pg_catalog.pg_dist_local_group WHERE groupid <> 0 OR 'on' IN (
        current_setting('citus.enable_schema_based_sharding', true), current_setting('citus.use_citus_managed_tables', true))";
    Ok(match connection.fetch_optional(text).await? {
        Some(row) if row.try_get::<bool, _>("is_node")? => Some(ON_NODE),
        Some(_) => Some(WOULD_DISTRIBUTE),
        None => None,
    })
}

/// The coordinator is in group 0.
async fn can_write_to_nodes(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = "SELECT current_setting('transaction_read_only') = 'off'
        AND EXISTS (SELECT FROM pg_catalog.pg_dist_node WHERE groupid <> 0)";
    connection.fetch_one(text).await?.try_get(0)
}

async fn is_installed(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = AssertSqlSafe(format!("SELECT {IS_INSTALLED}"));
    connection.fetch_one(text).await?.try_get(0)
}
