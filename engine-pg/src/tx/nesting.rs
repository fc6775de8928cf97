//! Keeping a transaction atomic although the application nests sqlx transactions in it.
//!
//! sqlx counts the nesting depth, and derives each statement from it. At depth 1 it sends `COMMIT` or
//! `ROLLBACK`, and at depth 3 it releases or rolls back to savepoint 2. When a nested `begin` fails or is
//! dropped, sqlx lowers the depth once too often. It then ends our transaction where the application
//! meant a savepoint, and later writes auto-commit. We can't intervene, because the application has
//! borrowed the connection.
//!
//! So we raise the depth beyond 1 in advance; see [`Guard`]. The miscount then causes errors instead
//! of commits, and afterwards we see that the depth is too low and refuse to commit.

use futures::FutureExt as _;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, SqlSafeStr as _};
use sqlx_core::transaction::{
    TransactionManager as _, begin_ansi_transaction_sql, commit_ansi_transaction_sql,
};

use crate::pool::drained;

type Manager = <sqlx::Postgres as sqlx::Database>::TransactionManager;

/// How a transaction is protected from a miscounted depth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// No application code runs in the transaction.
    None,
    /// The depth is 2, but savepoint 1 doesn't exist. A miscount rolls back to it, which fails and
    /// aborts the transaction. Further miscounts can end the transaction, but the session's read-only
    /// default then stops all writes.
    SpareLevel,
    /// For sessions behind a pooler, which can't have a read-only default. The depth is 4, and only
    /// savepoint 2 exists. The first miscount refers to savepoint 3, which aborts the transaction, so
    /// that sqlx can't release savepoint 2. The second rolls back to it, which turns on
    /// `exit_on_error`. The third refers to savepoint 1, and so ends the session.
    Trap,
}

impl Guard {
    pub(super) fn depth(self) -> usize {
        match self {
            Self::None => 1,
            Self::SpareLevel => 2,
            Self::Trap => 4,
        }
    }

    /// Runs `begin` through sqlx and raises the depth, at a round trip per level. Returns SQL that
    /// must follow, to release the savepoints that this has created.
    pub(super) async fn raise_depth(
        self,
        connection: &mut PgConnection,
        begin: String,
    ) -> sqlx::Result<String> {
        Manager::begin(connection, Some(AssertSqlSafe(begin).into_sql_str())).await?;
        if self == Self::None {
            return Ok(String::new());
        }
        while depth(connection) < self.depth() {
            Manager::begin(connection, None).await?;
        }
        Ok(commit_ansi_transaction_sql(2).as_str().to_owned())
    }
}

pub(super) fn depth(connection: &PgConnection) -> usize {
    Manager::get_transaction_depth(connection)
}

/// Returns the statements that set up [`Guard::Trap`].
pub(super) fn set_trap() -> String {
    let savepoint = begin_ansi_transaction_sql(2);
    format!(
        "; SET LOCAL exit_on_error = on; {}; SET LOCAL exit_on_error = off",
        savepoint.as_str()
    )
}

/// Ends the session if miscounts have rolled back to the trap, where statements would appear to succeed.
pub(super) fn fail_fast(connection: &mut PgConnection) {
    if depth(connection) == 2 {
        Manager::start_rollback(connection);
    }
}

/// Returns the statements that create the savepoints that sqlx expects at `depth`.
pub(super) fn savepoints(depth: usize) -> String {
    let savepoint = |level| ["; ", begin_ansi_transaction_sql(level).as_str()].concat();
    (1..depth).map(savepoint).collect()
}

/// Rolls back every level, in one round trip.
pub(super) async fn lower_depth(connection: &mut PgConnection) -> sqlx::Result<()> {
    while depth(connection) > 0 {
        Manager::start_rollback(connection);
    }
    connection.ping().await
}

/// Saves a round trip for statements that can't fail. No earlier reply may be outstanding, so that
/// the first poll queues the message. The next statement skips the reply.
pub(super) fn send_without_waiting(connection: &mut PgConnection, text: String) {
    if !text.is_empty() {
        connection.execute(AssertSqlSafe(text)).now_or_never();
    }
}

// Savepoints go through sqlx too, because only sqlx can queue a rollback without waiting.

pub(super) async fn create_savepoint(connection: &mut PgConnection) -> sqlx::Result<()> {
    Manager::begin(connection, None).await
}

pub(super) async fn release_savepoint(connection: &mut PgConnection) -> sqlx::Result<()> {
    Manager::commit(connection).await
}

pub(super) fn queue_rollback(connection: &mut PgConnection) {
    Manager::start_rollback(connection);
}

/// Unlike sqlx, also releases the savepoint. Otherwise each one would hold a lock until the commit.
pub(super) async fn roll_back_savepoint(connection: &mut PgConnection) -> sqlx::Result<()> {
    let release = commit_ansi_transaction_sql(depth(connection));
    queue_rollback(connection);
    // Skip the errors of abandoned statements. If the rollback itself has failed, so will the release.
    drained(connection).await;
    connection.execute(release).await.map(drop)
}
