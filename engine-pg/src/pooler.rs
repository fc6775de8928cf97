//! Detecting a connection pooler such as PgBouncer.
//!
//! Behind a transaction pooler, `LISTEN` doesn't work and every statement needs an explicit
//! transaction with local settings. That costs extra round trips, so we detect poolers on open
//! instead of always assuming one.
//!
//! Until detection has finished, every statement must be a single protocol message or run inside a
//! transaction. sqlx sends Parse and Bind separately. If a pooler routed them to different
//! sessions, the Bind could execute another client's statement.
//!
//! See "Poolers" in `docs/decisions/postgres-connections.md`.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::timeout;

use crate::pool::{Connector, disconnect};

/// If the second connection doesn't respond within this time, sessions are assumed to be shared.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The order in which two connections query their backend pid. The pattern exposes sharing whether
/// the pooler picks its newest or its oldest free backend.
const PROBES: [usize; 12] = [0, 0, 1, 1, 0, 1, 0, 0, 0, 1, 1, 0];

/// Maximum number of application types that [`preload_types`] preloads.
const MAX_TYPES: usize = 500;

/// How client connections map to server sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sessions {
    /// Each connection has a session of its own, directly or through a pooler.
    Own,
    /// Each transaction may run in a different session, which other clients use too.
    Shared {
        /// Whether the pooler supports prepared statements, as PgBouncer 1.21 and later can.
        keeps_statements: bool,
    },
}

impl Sessions {
    /// Detects whether `connection` shares its session. Unless it is a direct connection, this
    /// opens a second one with `others`.
    pub(crate) async fn detect(
        connection: &mut PgConnection,
        others: &Connector,
    ) -> sqlx::Result<Self> {
        if is_direct(connection).await? || has_own_session(connection, others).await? {
            return Ok(Self::Own);
        }
        let keeps_statements = keeps_statements(connection).await?;
        Ok(Self::Shared { keeps_statements })
    }

    pub(crate) fn keep_statements(self) -> bool {
        matches!(
            self,
            Self::Own
                | Self::Shared {
                    keeps_statements: true
                }
        )
    }
}

/// Returns whether the server received sqlx's startup message directly. A pooler applies these
/// settings with `SET`, which changes their `source`.
async fn is_direct(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = "SELECT bool_and(source = 'client') FROM pg_settings
        WHERE name IN ('DateStyle', 'client_encoding', 'application_name') AND setting <> ''";
    sqlx::raw_sql(text).fetch_one(connection).await?.try_get(0)
}

/// Returns whether two connections each keep their own backend, with no other client using it.
async fn has_own_session(first: &mut PgConnection, others: &Connector) -> sqlx::Result<bool> {
    let Ok(mut second) = others.connect(PROBE_TIMEOUT).await else {
        return Ok(false);
    };
    let is_own = keep_their_backends(first, &mut second.connection).await;
    disconnect(second.connection).await;
    is_own
}

async fn keep_their_backends(
    first: &mut PgConnection,
    second: &mut PgConnection,
) -> sqlx::Result<bool> {
    let mark = fastrand::u64(..);
    let mut pids = [None; 2];
    for prober in PROBES {
        let other: i32 = pids[1 - prober].unwrap_or(0);
        let probe = sqlx::raw_sql(AssertSqlSafe(format!(
            "SELECT /* {mark} */ pg_backend_pid(), EXISTS (SELECT FROM pg_stat_activity
                WHERE pid = {other} AND state <> 'disabled' AND strpos(query, '{mark}') = 0)"
        )));
        let row = match prober {
            0 => probe.fetch_one(&mut *first).await?,
            _ => match timeout(PROBE_TIMEOUT, probe.fetch_one(&mut *second)).await {
                Ok(Ok(row)) => row,
                _ => return Ok(false),
            },
        };
        let pid: i32 = row.try_get(0)?;
        let other_was_used: bool = row.try_get(1)?;
        if other_was_used || pid == other || *pids[prober].get_or_insert(pid) != pid {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the pooler manages prepared statements, which shows in it renaming them. The
/// test statement is deallocated afterwards.
async fn keeps_statements(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = "SELECT EXISTS (SELECT FROM pg_prepared_statements
        WHERE statement = current_query() AND name NOT LIKE 'sqlx%')";
    connection.execute("BEGIN").await?;
    // This fails if another client left a prepared statement with the same name in the session.
    let renames = sqlx::query_scalar(text)
        .fetch_one(&mut *connection)
        .await
        .unwrap_or(false);
    connection.clear_cached_statements().await?;
    connection.execute("ROLLBACK").await?;
    Ok(renames)
}

/// Preloads the application's enums, domains and other custom types into sqlx's type cache.
///
/// Without a statement cache, queries use the unnamed prepared statement. Looking a type up on
/// first use would overwrite the very query that needs it.
pub(crate) async fn preload_types(connection: &mut PgConnection) -> sqlx::Result<()> {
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
