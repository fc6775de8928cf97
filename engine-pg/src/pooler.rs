//! Detection of a pooler between the engine and the server.
//!
//! Until it is known what is there, each statement is a single message or part of a transaction. The driver
//! sends Parse and Bind apart, and a pooler may pass them to different sessions. The Bind would then execute
//! the statement of another client.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::timeout;

use crate::pool::Connector;

/// Time limit for finding out whether sessions are shared. Without an answer they count as shared.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The connections that ask for their server process, in order. Whichever free process a pooler picks, the
/// newest or the oldest, some of the answers differ from those of two sessions.
const PROBES: [usize; 12] = [0, 0, 1, 1, 0, 1, 0, 0, 0, 1, 1, 0];

/// Maximum number of the application's types that a connection learns in advance.
const MAX_TYPES: usize = 500;

/// The relation of connections to the server's sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sessions {
    /// Each connection has a session of its own, directly or through a pooler.
    Own,
    /// Each transaction may run in another session, between those of other clients.
    Shared {
        /// The pooler prepares a client's statements in each session, as PgBouncer can from 1.21 on.
        keeps_statements: bool,
    },
}

impl Sessions {
    /// Finds out what a connection leads to. `others` makes a second one if there is a pooler.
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

/// Returns `true` if the server got the driver's own startup message. A pooler sends these settings by `SET`.
async fn is_direct(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = "SELECT bool_and(source = 'client') FROM pg_settings
        WHERE name IN ('DateStyle', 'client_encoding', 'application_name') AND setting <> ''";
    sqlx::raw_sql(text).fetch_one(connection).await?.try_get(0)
}

/// Returns `true` if two connections each stay in one session, in which no other client runs anything.
async fn has_own_session(first: &mut PgConnection, others: &Connector) -> sqlx::Result<bool> {
    let Ok(mut second) = others.connect(PROBE_TIMEOUT).await else {
        return Ok(false);
    };
    let (mark, mut pids) = (fastrand::u64(..), [None; 2]);
    for asks in PROBES {
        let other: i32 = pids[1 - asks].unwrap_or(0);
        let probe = sqlx::raw_sql(AssertSqlSafe(format!(
            "SELECT /* {mark} */ pg_backend_pid(), EXISTS (SELECT FROM pg_stat_activity
                WHERE pid = {other} AND state <> 'disabled' AND strpos(query, '{mark}') = 0)"
        )));
        let row = match asks {
            0 => probe.fetch_one(&mut *first).await?,
            _ => match timeout(PROBE_TIMEOUT, probe.fetch_one(&mut second.connection)).await {
                Ok(Ok(row)) => row,
                _ => return Ok(false),
            },
        };
        let (pid, other_was_used): (i32, bool) = (row.try_get(0)?, row.try_get(1)?);
        if other_was_used || pid == other || *pids[asks].get_or_insert(pid) != pid {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `true` if the pooler gives prepared statements names of its own. It leaves none of the driver's.
async fn keeps_statements(connection: &mut PgConnection) -> sqlx::Result<bool> {
    let text = "SELECT EXISTS (SELECT FROM pg_prepared_statements
        WHERE statement = current_query() AND name NOT LIKE 'sqlx%')";
    connection.execute("BEGIN").await?;
    // It fails if another client has left a statement of the same name.
    let renames = sqlx::query_scalar(text)
        .fetch_one(&mut *connection)
        .await
        .unwrap_or(false);
    connection.clear_cached_statements().await?;
    connection.execute("ROLLBACK").await?;
    Ok(renames)
}

/// Has the driver look up the application's enums, domains and other types. Without a statement cache, the
/// lookup at their first use would replace the statement that needs them.
pub(crate) async fn learn_types(connection: &mut PgConnection) -> sqlx::Result<()> {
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
        // A type that the driver cannot describe is of no use to the application either.
        sqlx::query(AssertSqlSafe(text))
            .persistent(false)
            .execute(&mut *connection)
            .await
            .ok();
    }
    connection.execute("ROLLBACK").await.map(drop)
}
