//! Checking that the schema's triggers fire, and enabling them again if they don't.
//!
//! `pg_restore --disable-triggers` and fixture loaders end with `ENABLE TRIGGER ALL`, which undoes
//! `ENABLE ALWAYS`. Sessions with `session_replication_role = replica` then skip the triggers, and
//! silently lose death notices, for example. An interrupted restore leaves them disabled entirely.

use alkstore::{Error, Migrate, Result};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::Schema;
use super::migrate::{MIGRATING, begin, end};
use crate::error::failed;
use crate::statement::{Sql, arguments};

/// Selects a [`TriggerRepair`] for each table whose triggers aren't enabled as in `triggers.sql`.
const REPAIRS: &str = "SELECT format('%I.%I', nspname, relname) AS table_name,
        string_agg(format('ENABLE %sTRIGGER %I', CASE wanted WHEN 'A' THEN 'ALWAYS ' END, tgname), ', ' ORDER BY tgname) AS actions,
        bool_or(pg_has_role(relowner, 'USAGE')) AS is_allowed,
        bool_or(
            tgenabled::text NOT IN ('A', CASE current_setting('session_replication_role') WHEN 'replica' THEN 'R' ELSE 'O' END)
            AND has_table_privilege(tgrelid, 'INSERT, UPDATE, DELETE')
            -- Workers notice when this trigger is disabled, and do without watermarks.
            AND (tgname <> 'late_job' OR tgenabled = 'O')
        ) AS is_required
    FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace,
        -- This is null for the application's own triggers.
        LATERAL (SELECT CASE WHEN (relname, tgname) = ('key_notes', 'note_commits') THEN 'O'
            WHEN (SELECT proname FROM pg_proc WHERE oid = tgfoid) IN ('check_before_draw', 'recheck_reservations') THEN 'A' ELSE (
            SELECT 'A' FROM pg_depend JOIN pg_proc ON refclassid = 'pg_proc'::regclass AND refobjid = pg_proc.oid
            WHERE classid = 'pg_trigger'::regclass AND objid = pg_trigger.oid AND proname = 'fires_triggers' LIMIT 1
        ) END AS wanted) AS mode
    WHERE nspname = $schema AND tgenabled::text NOT IN ('A', wanted) AND current_setting('transaction_read_only') = 'off'
    GROUP BY nspname, relname ORDER BY is_required DESC, relname";

/// The change that one table's triggers need.
#[derive(Debug)]
pub(super) struct TriggerRepair {
    table: String,
    /// The clauses for `ALTER TABLE`.
    actions: String,
    /// This role may alter the table.
    is_allowed: bool,
    /// This session's writes would skip a trigger.
    is_required: bool,
}

impl TriggerRepair {
    fn sql(&self) -> String {
        format!("ALTER TABLE {} {};", self.table, self.actions)
    }

    /// Each table gets its own transaction, so we can't deadlock with the application.
    async fn apply(&self, connection: &mut PgConnection) -> Result<()> {
        let text = format!("{}; {}", lock_for_change(&self.table), self.sql());
        begin(connection).await?;
        let altered = connection.execute(AssertSqlSafe(text)).await;
        let fail = |error| failed("enabling the schema's triggers", error);
        end(connection, altered.map(drop).map_err(fail)).await
    }
}

/// Returns SQL to run before changing a table's triggers. Its lock delays no writer, and waits long enough
/// for autovacuum to back off. Writers do queue behind the change itself, so that gets a short timeout.
pub(super) fn lock_for_change(table: &str) -> String {
    format!(
        "SET LOCAL lock_timeout = '3s'; LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE; SET LOCAL lock_timeout = '500ms'"
    )
}

impl Schema {
    /// Lists the repairs, with the required ones first. A read-only session needs none.
    pub(super) async fn trigger_repairs(
        &self,
        connection: &mut PgConnection,
    ) -> Result<Vec<TriggerRepair>> {
        let repair = |row: PgRow| {
            Ok(TriggerRepair {
                table: row.try_get("table_name")?,
                actions: row.try_get("actions")?,
                is_allowed: row.try_get("is_allowed")?,
                is_required: row.try_get("is_required")?,
            })
        };
        let fail = |error| failed(MIGRATING, error);
        let query = Sql::new("schema", REPAIRS).query(arguments![schema = &self.name]);
        let query = query.map_err(fail)?.persistent(false).try_map(repair);
        query.fetch_all(connection).await.map_err(fail)
    }

    /// Repairs the triggers if possible. Fails only if this session's writes would skip one.
    pub(super) async fn repair_triggers(
        &self,
        connection: &mut PgConnection,
        migrate: Migrate,
    ) -> Result<()> {
        begin(connection).await?;
        let repairs = self.trigger_repairs(connection).await;
        let repairs = end(connection, repairs).await?;
        for (done, repair) in repairs.iter().enumerate() {
            if repair.is_allowed && migrate == Migrate::Apply {
                match repair.apply(connection).await {
                    Ok(()) => continue,
                    Err(error) if repair.is_required => return Err(error),
                    // The table is probably busy. The next open tries again.
                    Err(_) => {}
                }
            }
            let sql = Vec::from_iter(repairs[done..].iter().map(TriggerRepair::sql)).join(" ");
            if repair.is_required {
                return Err(Error::database(
                    "the schema's triggers are disabled, or skipped because of session_replication_role",
                    format!("run `alkstore migrate` as the tables' owner, or execute: {sql}"),
                ));
            }
            tracing::warn!(
                schema = self.name,
                repair = sql,
                "the schema's triggers are not enabled for all sessions"
            );
            break;
        }
        Ok(())
    }
}
