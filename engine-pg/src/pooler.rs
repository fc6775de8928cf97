//! Detecting a connection pooler such as PgBouncer.
//!
//! Behind a transaction pooler, `LISTEN` doesn't work and every statement needs an explicit
//! transaction with local settings. That costs extra round trips, so we detect poolers on open
//! instead of always assuming one.
//!
//! A direct connection can be recognized, but a session pooler can't. Behind a load balancer, each
//! of our connections may reach a different transaction pooler, and keep its backend for as long as
//! that pooler is idle. So we assume that any pooler shares sessions, unless the user declares
//! otherwise. For `LISTEN` and for a `Tx`'s guards, we also accept the result of a [`probe`].
//!
//! Until detection has finished, every statement must be a single protocol message or run inside a
//! transaction. sqlx sends Parse and Bind separately. If a pooler routed them to different
//! sessions, the Bind could execute another client's statement.
//!
//! See "Poolers" in `docs/decisions/postgres-connections.md`.

mod probe;

use std::time::Duration;

use sqlx::{Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::timeout;

use crate::connect_options::ConnectTarget;
use crate::pool::{Connector, disconnect, tcp};

/// Limits each wait for the second connection, which a full pooler may never serve.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Returns how to treat the sessions of `connection`, whose mapping is `mapping`.
    pub(crate) async fn of(connection: &mut PgConnection, mapping: Mapping) -> sqlx::Result<Self> {
        match mapping {
            Mapping::Own => return Ok(Self::Own),
            Mapping::Shared => {}
            Mapping::ProbablyOwn | Mapping::Unknown => tracing::warn!(
                "assuming that the pooler shares sessions, which is slower: set `session_pooler` \
                 to true if it is in session mode, or to false if it is in transaction mode"
            ),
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

/// What we know about how the connections to an address map to server sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mapping {
    /// The connection is direct, or the user declared a session pooler.
    Own,
    /// The pooler behaved like a session pooler.
    ProbablyOwn,
    Unknown,
    /// We saw the pooler share a session, or the user declared a transaction pooler.
    Shared,
}

impl Mapping {
    /// Returns the mapping that the `session_pooler` option declares.
    pub(crate) fn declared(is_session_pooler: bool) -> Self {
        if is_session_pooler {
            Self::Own
        } else {
            Self::Shared
        }
    }

    /// Examines `connection`. Unless it is clearly direct, this opens a second one to `target`.
    pub(crate) async fn detect(
        connection: &mut PgConnection,
        target: &ConnectTarget,
    ) -> sqlx::Result<Self> {
        if is_direct(connection).await? {
            return Ok(Self::Own);
        }
        let connector = Connector::pooled(target.clone());
        let Ok(second) = connector.connect(PROBE_TIMEOUT).await else {
            return Ok(Self::Unknown);
        };
        let mut second = second.connection;
        // The hooks of an application's pool may have changed the first connection's settings.
        match timeout(PROBE_TIMEOUT, is_direct(&mut second)).await {
            Ok(Ok(false)) => probe::run(connection, second).await,
            Ok(Ok(true)) => {
                disconnect(second).await;
                Ok(Self::Own)
            }
            _ => Ok(Self::Unknown),
        }
    }

    /// Returns whether we may `LISTEN`, and change a session for the length of a transaction.
    pub(crate) fn keeps_sessions(self) -> bool {
        matches!(self, Self::Own | Self::ProbablyOwn)
    }
}

pub(crate) async fn is_direct(connection: &mut PgConnection) -> sqlx::Result<bool> {
    connection.fetch_one(tcp::IS_DIRECT).await?.try_get(0)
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
