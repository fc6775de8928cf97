//! Transactions.

use std::time::Duration;

use crate::engine::{ClaimId, NewStep};
use crate::error::{Error, Result};
use crate::wake::TopicSet;

/// The transaction that an operation runs in.
#[derive(Debug)]
pub enum Scope<'c, C: ?Sized> {
    /// A transaction of its own, committed before the operation returns.
    AutoCommit,
    /// The open transaction of this connection. Its owner commits.
    InTx(&'c mut C),
}

impl<C: ?Sized> Scope<'_, C> {
    /// Reborrows the scope, so that it can be used for more than one operation.
    pub(crate) fn reborrow(&mut self) -> Scope<'_, C> {
        match self {
            Self::AutoCommit => Scope::AutoCommit,
            Self::InTx(connection) => Scope::InTx(connection),
        }
    }
}

/// Whose code runs in a transaction. See [`Backend::begin_for`](super::Backend::begin_for).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TxOwner {
    /// The application, which may keep the transaction open for as long as it likes.
    Application,
    /// A worker's handler, which may keep the transaction open while its process is responsive.
    Handler {
        /// How long the process may be unresponsive before its work moves to another instance.
        lease: Duration,
    },
    /// The store, which only calls the engine and never pauses in between.
    Internal,
}

/// What [`Transaction::savepoint`] should do. All but `Create` apply to the innermost savepoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SavepointAction {
    /// Creates a savepoint.
    Create,
    /// Ends the savepoint and keeps its writes. After an error, the savepoint must still be open.
    Release,
    /// Ends the savepoint and undoes its writes.
    RollBack,
    /// Like `RollBack`, for callers that can't wait. The future must be ready on its first poll, and
    /// the rollback must happen before anything else on the connection.
    QueueRollBack,
}

/// A transaction that the engine began. Dropping it rolls it back.
pub trait Transaction: Send + Sized + 'static {
    /// The driver's connection.
    type Conn: ?Sized + Send + 'static;

    /// Returns the connection that the transaction runs on.
    ///
    /// **Required.**
    fn conn(&mut self) -> &mut Self::Conn;

    /// Checks that neither the database nor the application's SQL has ended the transaction. The
    /// store calls this before each operation, so it must not cost a round trip.
    ///
    /// **Optional** (detects transactions that ended early). The default always succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) with the reason.
    fn check_open(&self) -> Result<()> {
        Ok(())
    }

    /// Ties a handler's transaction to the lease on its job or event. While `is_leased` returns
    /// `false`, treat the transaction as if its process had stopped responding; see
    /// [`Backend::begin_for`](super::Backend::begin_for). Its handler may be blocking a thread, and then can't be dropped.
    ///
    /// `is_leased` is cheap, and may be called from any thread.
    ///
    /// **Optional** (recovery from frozen processes). The default does nothing.
    fn keep_while(&mut self, _is_leased: Box<dyn Fn() -> bool + Send + Sync>) {}

    /// Creates or ends a savepoint, for [`Tx::savepoint`](crate::Tx::savepoint).
    ///
    /// **Optional** (savepoints). The default fails.
    ///
    /// If the future is dropped, or any action but `Release` fails, the store only rolls back the
    /// whole transaction afterwards.
    fn savepoint(&mut self, _action: SavepointAction) -> impl Future<Output = Result<()>> + Send {
        async {
            Err(Error::unsupported(
                "creating a savepoint failed",
                "the engine doesn't support savepoints",
            ))
        }
    }

    /// Defers a job's ack so that it is sent with the commit. Only used for jobs without a unique
    /// key.
    ///
    /// **Optional** (performance). The default returns `false`, and the store acks in a separate
    /// round trip before committing.
    ///
    /// If this returns `true`, the commit must fail and roll back unless the claim is still valid.
    fn ack_with_commit(&mut self, _claim: &ClaimId<'_>) -> bool {
        false
    }

    /// Defers saving a completed workflow step so that it is sent with the commit.
    ///
    /// **Optional** (performance). The default returns `false`, and the store saves the step before
    /// committing.
    ///
    /// If this returns `true`, the commit must fail and roll back unless the claim is still valid.
    fn step_with_commit(&mut self, _step: &NewStep<'_>) -> bool {
        false
    }

    /// Prepares to share the transaction with another handler call (`per_commit`). Returns `false`
    /// if the earlier calls must commit first.
    ///
    /// **Optional** (isolates the calls). The default returns `true`, which is enough if handlers
    /// can't commit or roll back by themselves.
    ///
    /// The store calls this between handler calls, and before a consumer's first event. Once a
    /// transaction has been handed over, the engine must refuse a handler's own `COMMIT`. From then
    /// on, [`commit`](Self::commit) must also fail if a handler rolls back, entirely or to an earlier
    /// call's savepoint. The store rolls back if the handover fails or is dropped.
    fn hand_over(&mut self) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(true) }
    }

    /// Regains the store's database privileges, in case a handler's SQL has switched roles.
    ///
    /// **Optional** (for databases with roles). The default does nothing.
    ///
    /// The store calls this after a handler returns, before writing its ack, step or offset, unless
    /// that write is sent with the commit. No application code runs afterwards, and the store
    /// doesn't commit if a write fails.
    fn restore_role(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns whether committing lets the next transaction begin before it waits for the disk. A worker then
    /// starts its next handler as soon as this transaction begins to end.
    ///
    /// **Optional** (performance, for an engine that [shares flushes](super::Batches::shares_flushes)). The default
    /// returns `false`.
    fn shares_flush(&self) -> bool {
        false
    }

    /// Commits, then wakes the topics in `wakes`, unless the database does that itself.
    ///
    /// **Required.**
    ///
    /// If the future is dropped, the transaction must either commit or roll back completely.
    fn commit(self, wakes: TopicSet) -> impl Future<Output = Result<()>> + Send;

    /// Rolls back, and returns once that is done.
    ///
    /// **Required.**
    fn rollback(self) -> impl Future<Output = Result<()>> + Send;
}
