//! Cancelling abandoned statements.
//!
//! Dropping a future doesn't stop its statement, which keeps running and holding locks on the
//! server. We give the statement a moment to finish, then call `pg_cancel_backend` from the
//! reserved connection. The pool slot stays occupied until the statement ends or we time out.
//!
//! See "Dropped operations" in `docs/decisions/postgres-connections.md`.

use std::sync::Arc;
use std::time::Duration;

use alkstore::engine::Permit;
use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::timeout;

use super::checkout::Connection;
use super::{CLOSE_TIMEOUT, Pool, Purpose, disconnect};
use crate::error::{failed, is_lost};

/// Grace period before an abandoned statement is cancelled. Most statements have a shorter lock
/// timeout, so they end by themselves.
pub(crate) const CANCEL_AFTER: Duration = Duration::from_millis(150);
/// Timeout for sending the cancel request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for a cancelled statement to end.
const CANCELLED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of errors from abandoned statements to read before giving up on a connection.
pub(crate) const MAX_PENDING_ERRORS: u32 = 4;

/// Identifies the Postgres backend to cancel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Process {
    pid: i32,
    /// The transaction's start time in Unix microseconds. Behind a pooler, this keeps us from
    /// cancelling another client that has since been given the same backend.
    transaction: Option<i64>,
}

impl Process {
    /// A SQL suffix that selects the backend pid and the transaction's start time.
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
    /// Cancels a backend's statement, using the reserved connection. The target connection must not
    /// be reused, because a late cancel could hit the next caller's statement.
    pub(crate) async fn cancel(self: &Arc<Self>, process: Option<Process>) {
        let (Some(process), Some(_), Ok(route)) = (process, &self.reserve, self.reserved_route())
        else {
            return;
        };
        let pool = Arc::clone(self);
        let runtime = route.runtime.clone();
        let request = runtime.run(async move {
            let mut checkout = pool.acquire(&route, Purpose::Read).await?;
            let text = AssertSqlSafe(process.cancel());
            let sent = checkout.start().execute(text).await;
            sent.map(|_| checkout.finish())
                .map_err(|error| failed("cancelling a statement", error))
        });
        if let Ok(Ok(Err(error))) = timeout(REQUEST_TIMEOUT, request).await {
            tracing::debug!(error = %format_args!("{error:#}"), "an abandoned statement was not cancelled");
        }
    }

    /// Waits for or cancels a connection's abandoned statement, then closes the connection.
    pub(super) fn close_in_background(
        self: &Arc<Self>,
        mut connection: Connection,
        process: Option<Process>,
        permit: Option<Permit>,
    ) {
        // If this is the reserved connection, drop it at once so that heartbeats don't wait for
        // cleanup. The server will notice the closed socket.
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
                Connection::Own(session) => disconnect(session.connection).await,
                Connection::Shared(connection) => close(connection).await,
            }
            drop(permit);
        });
    }
}

/// Closes a connection from the application's pool, keeping its slot until it is closed.
pub(super) async fn close(mut connection: PoolConnection<sqlx::Postgres>) {
    connection.close_on_drop();
    timeout(CLOSE_TIMEOUT, connection.close()).await.ok();
}

/// Discards pending responses to earlier statements. Returns whether the connection still works.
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
