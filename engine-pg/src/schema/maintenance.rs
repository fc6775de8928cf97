//! Naming the vacuums and index builds that can block a migration.
//!
//! A migration can time out in the middle of a statement, when it is too late to ask the server what it was waiting
//! for. So we look before each wait, and keep the answer for the error message.

use alkstore::Result;
use sqlx::{Executor as _, PgConnection};

use super::migrate::MIGRATING;
use super::{Schema, table_names};
use crate::error::failed;
use crate::statement::{Sql, arguments};

impl Schema {
    /// Describes the other sessions that hold a vacuum's lock or an index build's on one of our tables, as in "pid 7 was
    /// vacuuming jobs". Returns `None` if there are none. Must be called in a transaction.
    pub(super) async fn describe_maintenance(
        &self,
        connection: &mut PgConnection,
    ) -> Result<Option<String>> {
        // The progress views show every session's pid, even to a role that can't see its query.
        let text = format!(
            "SELECT string_agg(concat_ws(' ', coalesce('pid ' || pid, 'a prepared transaction'), CASE
                    WHEN pid IN (SELECT pid FROM pg_stat_progress_vacuum) THEN 'was vacuuming'
                    WHEN pid IN (SELECT pid FROM pg_stat_progress_analyze) THEN 'was analyzing'
                    WHEN pid IN (SELECT pid FROM pg_stat_progress_create_index) THEN 'was building an index on'
                    WHEN pid IN (SELECT pid FROM pg_stat_progress_cluster) THEN 'was rewriting'
                    ELSE 'had locked'
                END, tables), ', and ' ORDER BY pid)
            FROM (
                SELECT pid, string_agg(DISTINCT relname::text, ', ') AS tables
                FROM pg_locks JOIN pg_class ON relation IN (pg_class.oid, reltoastrelid)
                WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
                    AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $schema) AND relname IN ({})
                    AND granted AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock', 'SIReadLock')
                    AND pid IS DISTINCT FROM pg_backend_pid()
                GROUP BY pid
            ) AS sessions",
            table_names()
        );
        let fail = |error| failed(MIGRATING, error);
        connection
            .execute("SAVEPOINT maintenance")
            .await
            .map_err(fail)?;
        let described = async {
            // A transaction otherwise keeps seeing the progress that it read first.
            connection
                .execute("SELECT pg_stat_clear_snapshot()")
                .await?;
            let query = Sql::new("schema", &text).query_scalar(arguments![schema = &self.name])?;
            query.persistent(false).fetch_one(&mut *connection).await
        };
        // Some hosts revoke these views, which must not prevent a migration.
        let described = described.await.unwrap_or(None);
        let undo = "ROLLBACK TO maintenance; RELEASE maintenance";
        connection.execute(undo).await.map_err(fail)?;
        Ok(described)
    }
}
