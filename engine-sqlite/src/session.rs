//! The sqlx connection that every `Tx` runs on.
//!
//! One connection is enough, because a `Tx` holds the writer lock. We keep it here between
//! transactions, since returning it to a sqlx pool would need a runtime.
//!
//! The application can run any SQL on this connection, and SQLite can roll back on its own, for
//! example when the disk is full. Later statements would then auto-commit individually. To keep a
//! `Tx` atomic, commit and rollback hooks track its [`Phase`] and reject any commit that the `Tx`
//! didn't request. See `docs/decisions/sqlite.md`.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{SavepointAction, locked};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, SqlSafeStr as _, Sqlite};
use sqlx::{Database, SqliteConnection};
use sqlx_core::transaction::{TransactionManager, commit_ansi_transaction_sql};
use tokio::time::timeout;

use crate::error::{SqlError, SqlResult, TRANSACTION_ABORTED};
use crate::spin::spinning;

type Manager = <Sqlite as Database>::TransactionManager;

/// SQLite VM instructions between interrupt checks. `BEGIN` and `ROLLBACK` take fewer than this.
const INTERRUPT_CHECK_INSTRUCTIONS: i32 = 10_000;

/// Selects whether the connection has just one database, in WAL mode, so that only `BEGIN` can be
/// blocked. With an in-memory or attached database, a commit may have to wait for readers.
const HAS_ONLY_WAL: &str = "SELECT journal_mode = 'wal' AND NOT EXISTS (
    SELECT 1 FROM pragma_database_list WHERE seq > 1) FROM pragma_journal_mode";

/// The transaction's state, shared with the hooks on the connection's thread.
#[derive(Debug, Default)]
struct Phase(AtomicU8);

impl Phase {
    /// No transaction. The driver may commit its own statements.
    const IDLE: u8 = 0;
    /// A transaction is open, and commits are rejected.
    const OPEN: u8 = 1;
    /// The `Tx` has requested a commit.
    const COMMITTING: u8 = 2;
    const COMMITTED: u8 = 3;
    /// The `Tx` has requested a rollback, or was dropped.
    const ROLLING_BACK: u8 = 4;
    /// SQLite or the application's SQL ended the transaction early.
    const ABORTED: u8 = 5;
    const ROLLED_BACK: u8 = 6;

    fn set(&self, phase: u8) {
        self.0.store(phase, Ordering::Release);
    }

    fn is(&self, phase: u8) -> bool {
        self.0.load(Ordering::Acquire) == phase
    }

    /// Moves from `from` to `to`. Returns `false` if the current phase isn't `from`.
    fn transition(&self, from: u8, to: u8) -> bool {
        let changed = self
            .0
            .compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire);
        changed.is_ok()
    }

    /// The commit hook. Returning `false` makes SQLite roll back and fail the statement. This
    /// rejects the application's own `COMMIT`, and auto-commits after an early rollback.
    fn may_commit(&self) -> bool {
        self.is(Self::IDLE) || self.transition(Self::COMMITTING, Self::COMMITTED)
    }

    /// The progress handler. Returns `false` to interrupt a statement whose future was dropped and
    /// which is now delaying the rollback.
    fn may_continue(&self) -> bool {
        !self.is(Self::ROLLING_BACK)
    }

    fn rolled_back(&self) {
        self.transition(Self::OPEN, Self::ABORTED);
        self.transition(Self::COMMITTING, Self::ABORTED);
        self.transition(Self::ROLLING_BACK, Self::ROLLED_BACK);
    }
}

/// A connection that is reused for successive transactions.
#[derive(Debug)]
pub(crate) struct Session {
    connection: SqliteConnection,
    phase: Arc<Phase>,
    begin: Arc<str>,
    /// The number of open savepoints from [`Session::savepoint`].
    savepoints: usize,
    /// Whether commits rely on the flusher to become durable.
    shares_flushes: bool,
}

impl Session {
    /// Installs the hooks on a connection, which must not be used for anything else.
    pub(crate) async fn new(
        mut connection: SqliteConnection,
        busy_timeout: Duration,
        shares_flushes: bool,
    ) -> SqlResult<Self> {
        let limit = busy_timeout.as_millis().min(i32::MAX.unsigned_abs().into());
        // `BEGIN` must fail immediately if the database is busy. Sleeping in SQLite would block
        // heartbeats on the writer lock, and miss short gaps between other processes' writes.

        let has_only_wal: bool = sqlx::query_scalar(HAS_ONLY_WAL)
            .fetch_one(&mut connection)
            .await?;
        let begin = if has_only_wal {
            "BEGIN IMMEDIATE".into()
        } else {
            format!("PRAGMA busy_timeout = 0; BEGIN IMMEDIATE; PRAGMA busy_timeout = {limit}")
                .into()
        };
        connection.execute("PRAGMA busy_timeout = 0").await?;
        let phase = Arc::new(Phase::default());
        let mut handle = connection.lock_handle().await?;
        let committing = Arc::clone(&phase);
        handle.set_commit_hook(move || committing.may_commit());
        let rolled_back = Arc::clone(&phase);
        handle.set_rollback_hook(move || rolled_back.rolled_back());
        let progress = Arc::clone(&phase);
        handle.set_progress_handler(INTERRUPT_CHECK_INSTRUCTIONS, move || {
            progress.may_continue()
        });
        drop(handle);
        Ok(Self {
            connection,
            phase,
            begin,
            savepoints: 0,
            shares_flushes,
        })
    }

    pub(crate) fn connection(&mut self) -> &mut SqliteConnection {
        &mut self.connection
    }

    /// Begins a write transaction. If this future is dropped, [`Session::abandon`] rolls back.
    pub(crate) async fn begin(&mut self) -> SqlResult<()> {
        let begin = Some(AssertSqlSafe(Arc::clone(&self.begin)).into_sql_str());
        spinning(Manager::begin(&mut self.connection, begin)).await?;
        self.phase.set(Phase::OPEN);
        Ok(())
    }

    /// Creates or ends a savepoint. This goes through sqlx, which can queue a rollback without waiting.
    pub(crate) async fn savepoint(&mut self, action: SavepointAction) -> SqlResult<()> {
        let depth = 1 + self.savepoints;
        if action != SavepointAction::QueueRollBack {
            // sqlx lowers its depth once too often when a nested `begin` is cancelled, and would then
            // pick the wrong savepoint. The ping waits for any rollbacks that it has queued.
            self.connection.ping().await?;
            if !self.phase.is(Phase::OPEN)
                || Manager::get_transaction_depth(&self.connection) != depth
            {
                return Err(SqlError::new(TRANSACTION_ABORTED));
            }
        }
        let connection = &mut self.connection;
        match action {
            SavepointAction::Create => {
                // Count it first, because this future may be dropped after the savepoint exists.
                self.savepoints += 1;
                return Ok(Manager::begin(connection, None).await?);
            }
            SavepointAction::Release => Manager::commit(connection).await?,
            SavepointAction::RollBack => {
                Manager::rollback(connection).await?;
                // sqlx leaves the savepoint open, and each open one slows down later writes.
                connection
                    .execute(commit_ansi_transaction_sql(depth))
                    .await?;
            }
            SavepointAction::QueueRollBack => Manager::start_rollback(connection),
        }
        self.savepoints -= 1;
        Ok(())
    }

    /// Queues a rollback for each savepoint that may be open. An extra one is harmless, because the
    /// caller rolls back the whole transaction next.
    fn abandon_savepoints(&mut self) {
        for _ in 0..std::mem::take(&mut self.savepoints) {
            Manager::start_rollback(&mut self.connection);
        }
    }

    /// Commits. After a failure the session cannot be used again.
    pub(crate) async fn commit(&mut self) -> SqlResult<()> {
        if !self.phase.transition(Phase::OPEN, Phase::COMMITTING) {
            return Err(SqlError::new(TRANSACTION_ABORTED));
        }
        spinning(Manager::commit(&mut self.connection)).await?;
        // A rollback may have been queued ahead of us, for example by cancelling a nested `begin`.
        // sqlx then skips the commit and reports success.
        if self.phase.is(Phase::ABORTED) {
            return Err(SqlError::new(TRANSACTION_ABORTED));
        }
        // sqlx has finished all earlier commands by now, so the depth is up to date.
        if Manager::get_transaction_depth(&self.connection) > 0 {
            return Err(SqlError::new(
                "a nested transaction was neither committed nor rolled back",
            ));
        }
        self.phase.set(Phase::IDLE);
        Ok(())
    }

    /// Rolls back. After a failure the session cannot be used again.
    pub(crate) async fn rollback(&mut self) -> SqlResult<()> {
        if !self.phase.transition(Phase::OPEN, Phase::ROLLING_BACK) {
            return Err(SqlError::new(TRANSACTION_ABORTED));
        }
        self.abandon_savepoints();
        Manager::rollback(&mut self.connection).await?;
        if Manager::get_transaction_depth(&self.connection) > 0 {
            return Err(SqlError::new("a nested transaction is still open"));
        }
        self.phase.set(Phase::IDLE);
        Ok(())
    }

    /// Queues a rollback without waiting for it. The connection's thread runs it before any later
    /// command. Returns `None` if the connection can't be reused.
    fn abandon(mut self) -> Option<Self> {
        if self.phase.is(Phase::ABORTED) {
            return None;
        }
        self.phase.transition(Phase::OPEN, Phase::ROLLING_BACK);
        self.abandon_savepoints();
        // A broken connection is detected when the next transaction begins.
        Manager::start_rollback(&mut self.connection);
        Some(self)
    }
}

/// The session that is kept for the next transaction.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<Idle>);

#[derive(Debug, Default)]
struct Idle {
    session: Option<Session>,
    closed: bool,
}

impl Sessions {
    /// Takes the idle session, if there is one.
    pub(crate) fn take(self: &Arc<Self>) -> Option<SessionGuard> {
        let session = locked(&self.0).session.take();
        session.map(|session| self.guard(session))
    }

    /// Wraps a session in a guard that returns it here after use.
    pub(crate) fn guard(self: &Arc<Self>, session: Session) -> SessionGuard {
        SessionGuard {
            session: Some(session),
            sessions: Arc::clone(self),
        }
    }

    fn put_back(&self, session: Session) {
        let mut idle = locked(&self.0);
        if !idle.closed {
            idle.session = Some(session);
        }
    }

    /// Closes the idle connection, waiting up to `limit`. A session that is in use closes when its
    /// transaction ends.
    pub(crate) async fn close(&self, limit: Duration) {
        let idle = {
            let mut idle = locked(&self.0);
            idle.closed = true;
            idle.session.take()
        };
        if let Some(session) = idle {
            timeout(limit, session.connection.close()).await.ok();
        }
    }
}

/// A session in use. Dropping it queues a rollback and keeps the session for the next transaction.
#[derive(Debug)]
pub(crate) struct SessionGuard {
    /// Empty once the transaction has ended.
    session: Option<Session>,
    sessions: Arc<Sessions>,
}

impl SessionGuard {
    /// Returns the session. Fails once its transaction has ended.
    pub(crate) fn get_mut(&mut self) -> SqlResult<&mut Session> {
        let session = self.session.as_mut();
        session.ok_or_else(|| SqlError::new(TRANSACTION_ABORTED))
    }

    pub(crate) fn shares_flushes(&self) -> bool {
        (self.session.as_ref()).is_some_and(|session| session.shares_flushes)
    }

    /// Fails once the transaction has ended.
    pub(crate) fn check_open(&self) -> SqlResult<()> {
        match &self.session {
            Some(session) if session.phase.is(Phase::OPEN) => Ok(()),
            _ => Err(SqlError::new(TRANSACTION_ABORTED)),
        }
    }

    /// Commits, and keeps the session for the next transaction.
    pub(crate) async fn commit(&mut self) -> SqlResult<()> {
        let committed = self.get_mut()?.commit().await;
        self.finish(committed)
    }

    /// Rolls back, and keeps the session for the next transaction.
    pub(crate) async fn rollback(&mut self) -> SqlResult<()> {
        let session = self.get_mut()?;
        let rolled_back = session.rollback().await;
        // Interrupting a write already rolls back, in which case our `ROLLBACK` fails harmlessly.
        let is_done = session.phase.is(Phase::ROLLED_BACK);
        self.finish(rolled_back)
            .or_else(|failure| if is_done { Ok(()) } else { Err(failure) })
    }

    /// Keeps the session for reuse on success. On failure, closes the connection to roll back.
    fn finish(&mut self, result: SqlResult<()>) -> SqlResult<()> {
        let session = self.session.take();
        result?;
        if let Some(session) = session {
            self.sessions.put_back(session);
        }
        Ok(())
    }

    /// Closes the connection.
    pub(crate) fn discard(mut self) {
        self.session = None;
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        if let Some(session) = self.session.take().and_then(Session::abandon) {
            self.sessions.put_back(session);
        }
    }
}
