//! Cancellation of abandoned statements.
//!
//! A statement whose caller gave up still runs in the server and holds its locks. The server is
//! asked to cancel it. Its connection counts against the pool until the statement has ended.

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::Permit;
use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::timeout;

use super::checkout::Connection;
use super::{CLOSE_TIMEOUT, Pool};
use crate::error::{failed, is_lost};

/// Time that an abandoned statement has to end before it is cancelled. Most need no cancel, since
/// their lock timeout is shorter.
pub(crate) const CANCEL_AFTER: Duration = Duration::from_millis(150);
/// Time limit for a request to cancel.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for a cancelled statement to end.
const CANCELLED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of errors of abandoned statements that a connection returns.
pub(crate) const MAX_PENDING_ERRORS: u32 = 4;

/// The server process of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Process {
    pid: i32,
    /// Begin of the transaction in microseconds, if the process serves other clients after it.
    transaction: Option<i64>,
}

impl Process {
    /// Selects the process of the current transaction.
    pub(crate) const SELECT: &str =
        "; SELECT pg_backend_pid(), (extract(epoch FROM now()) * 1e6)::bigint";

    pub(super) fn of_session(pid: i32) -> Self {
        Self {
            pid,
            transaction: None,
        }
    }

    /// Runs SQL that ends with [`Process::SELECT`].
    pub(crate) async fn select(
        connection: &mut PgConnection,
        text: impl sqlx::SqlSafeStr,
    ) -> sqlx::Result<Self> {
        let row = sqlx::raw_sql(text).fetch_one(connection).await?;
        Ok(Self {
            pid: row.try_get(0)?,
            transaction: row.try_get(1)?,
        })
    }

    fn cancel(self) -> String {
        let pid = self.pid;
        match self.transaction {
            None => format!("SELECT pg_cancel_backend({pid})"),
            Some(begun) => format!(
                "SELECT pg_cancel_backend(pid) FROM pg_stat_activity
                WHERE pid = {pid} AND extract(epoch FROM xact_start) * 1e6 = {begun}"
            ),
        }
    }
}

impl Pool {
    /// Cancels the statement of a server process, on the reserved connection. The connection of that process
    /// must not be used again: a late cancel would hit the statement of another caller.
    pub(crate) async fn cancel(self: &Arc<Self>, process: Option<Process>) {
        let (Some(process), Some(_), Ok(route)) = (process, &self.reserve, self.reserved_route())
        else {
            return;
        };
        let (pool, runtime) = (Arc::clone(self), route.runtime.clone());
        let request = runtime.run(async move {
            let mut checkout = pool.acquire(&route, true).await?;
            let text = AssertSqlSafe(process.cancel());
            let sent = checkout.start().execute(text).await;
            sent.map(|_| checkout.finish())
                .map_err(|error| failed("cancelling a statement", error))
        });
        if let Ok(Ok(Err(error))) = timeout(REQUEST_TIMEOUT, request).await {
            tracing::debug!(error = %format_args!("{error:#}"), "an abandoned statement was not cancelled");
        }
    }

    /// Ends the abandoned statement of a connection, then closes the connection.
    pub(super) fn close_in_background(
        self: &Arc<Self>,
        mut connection: Connection,
        process: Option<Process>,
        permit: Option<Permit>,
    ) {
        // Heartbeats must not wait for the reserved connection. The server notices the closed socket.
        let (Some(_), Ok(_)) = (&self.reserve, self.background.spawner()) else {
            return drop(connection.detach());
        };
        let pool = Arc::clone(self);
        self.background.clean_up(async move {
            if timeout(CANCEL_AFTER, drained(connection.get()))
                .await
                .is_err()
            {
                pool.cancel(process).await;
                timeout(CANCELLED_TIMEOUT, drained(connection.get()))
                    .await
                    .ok();
            }
            match connection {
                Connection::Own(session) => {
                    drop(timeout(CLOSE_TIMEOUT, session.connection.close()).await)
                }
                Connection::Shared(connection) => close(connection).await,
            }
            drop(permit);
        });
    }
}

/// Closes a connection of the application's pool, which counts it until then.
pub(super) async fn close(mut connection: PoolConnection<sqlx::Postgres>) {
    connection.close_on_drop();
    timeout(CLOSE_TIMEOUT, connection.close()).await.ok();
}

/// Reads the answers to earlier statements. Returns whether the connection still works.
pub(crate) async fn drained(connection: &mut PgConnection) -> bool {
    for _ in 0..MAX_PENDING_ERRORS {
        match connection.ping().await {
            Ok(()) => return true,
            Err(error) if is_lost(&error) => return false,
            Err(_) => {}
        }
    }
    false
}
