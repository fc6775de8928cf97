//! Filling sqlx's type cache on connections that can't keep prepared statements.

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

/// Maximum number of application types that [`preload_types`] preloads.
const MAX_TYPES: usize = 500;

/// Preloads the application's enums, domains and other custom types into sqlx's type cache.
///
/// Without a statement cache, queries use the unnamed prepared statement. Looking a type up on
/// first use would overwrite the very query that needs it.
pub(super) async fn preload_types(connection: &mut PgConnection) -> sqlx::Result<()> {
    let text = format!(
        "BEGIN;
        SELECT 'SELECT ' || string_agg(format('(NULL::%s[])[1], NULL::%1$s[]', oid::regtype), ', ') || ' WHERE false'
        FROM (
            SELECT pg_type.oid FROM pg_type LEFT JOIN pg_class ON pg_class.oid = typrelid
            WHERE pg_type.oid >= 16384 AND typarray <> 0 AND typtype IN ('b', 'c', 'd', 'e', 'r')
                AND coalesce(relkind, 'c') = 'c' AND has_schema_privilege(typnamespace, 'USAGE')
            LIMIT {MAX_TYPES}
        ) AS types"
    );
    let row = sqlx::raw_sql(AssertSqlSafe(text))
        .fetch_one(&mut *connection)
        .await?;
    if let Some(text) = row.try_get::<Option<String>, _>(0)? {
        // Ignore errors: the application can't use a type that sqlx can't describe anyway.
        sqlx::query(AssertSqlSafe(text))
            .persistent(false)
            .execute(&mut *connection)
            .await
            .ok();
    }
    connection.execute("ROLLBACK").await.map(drop)
}
