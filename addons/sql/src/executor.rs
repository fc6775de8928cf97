//! Running a statement in the caller's transaction, or in one of its own.

use alkstore::{Engine, HasConnection, Store, Tx};
use alkstore_sqlite::Sqlite;
use futures::future::BoxFuture;
use sqlx::{Error, Result};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tracing::Instrument as _;

use crate::driver::{Dialect, connection, find};
use crate::error::StoreError;
use crate::postgres::is_stale;
use crate::sqlite_text::only_reads;
use crate::statement::{Call, Reply, Statement, Want};

/// Where a statement runs: `&mut tx` or `&store`. This trait is sealed.
///
/// # In a transaction
///
/// Any [`Tx`] works, including those of `join_tx`, savepoints, `handle_tx` and `step_tx`. If you
/// have a `&mut Tx`, pass `&mut *tx` to keep using it afterwards.
///
/// After a failed statement, Postgres refuses the rest of the transaction, but SQLite continues. To
/// handle the error on both, run the statement in a [savepoint](Tx::savepoint).
///
/// # On a store
///
/// The statement runs on its own, and doesn't see the writes of any open transaction.
///
/// - On SQLite, a `SELECT` or `VALUES`, with or without `WITH`, runs on the engine's pool. With a
///   database file, it neither waits for the write lock nor takes it.
/// - On SQLite, any other statement gets its own transaction.
/// - On Postgres, every statement gets its own transaction, because even a `SELECT` might call a
///   function that writes. That takes three round trips. A connection's first use of a
///   statement adds one more. To run several statements, begin a transaction yourself.
/// - On Postgres, a cached statement fails once a migration has changed its columns. On a store, it is
///   then retried. In a transaction, you get the error once on each connection.
///
/// Rows are decoded before the commit, so an error means that nothing was written, unless the
/// connection was lost during the commit. A failed begin or commit is a [`StoreError`], and so is
/// any call on a closed store. What can't run in a transaction, such as `VACUUM`, fails. Don't
/// change a session's settings with `SET` or `PRAGMA`, because the store shares these connections.
/// `SET LOCAL` in a transaction is safe.
///
/// **On SQLite, a write on `&store` waits for any open transaction, including your own,** and fails
/// after the busy timeout. In a `handle_tx` handler, write through its `tx`.
///
/// # Other engines
///
/// On an engine whose connections are neither sqlx's SQLite nor its Postgres ones, every call fails
/// with [`sqlx::Error::Configuration`]. On `&store`, so does an engine that wraps one of ours.
///
/// # Cancel safety
///
/// If you drop a statement's future, the statement may still take effect. In a transaction, roll
/// back to be sure. On `&store`, its transaction is rolled back unless the commit has begun.
///
/// On SQLite, a dropped read on `&store` is interrupted. With `over_pool` it runs to its end, because
/// interrupting it would replace your connection's progress handler.
#[diagnostic::on_unimplemented(
    message = "a statement can't run on `{Self}`",
    label = "expected a store or a transaction",
    note = "pass `&store`, `&mut tx`, or `&mut *tx` if `tx` is a reference",
    note = "if `store` is a reference, pass `store`; if it is an `Arc`, pass `&*store`"
)]
pub trait Executor<'c> {
    /// `Call` isn't exported, which seals the trait.
    #[doc(hidden)]
    fn run<T: Send + 'static>(self, call: Call<T>) -> BoxFuture<'c, Result<T>>;
}

impl<'c, E: Engine, C: HasConnection<E::Conn>> Executor<'c> for &'c mut Tx<E, C> {
    fn run<T: Send + 'static>(self, call: Call<T>) -> BoxFuture<'c, Result<T>> {
        let connection = connection(self);
        Box::pin(async move { call.run_on(connection?).await })
    }
}

impl<'c, E: Engine> Executor<'c> for &'c Store<E> {
    fn run<T: Send + 'static>(self, call: Call<T>) -> BoxFuture<'c, Result<T>> {
        Box::pin(async move {
            Dialect::of(self)?;
            // Without a task, a future that is kept but no longer polled would keep its connection and locks.
            // Dropping the set aborts the task.
            let runtime =
                Handle::try_current().map_err(|error| Error::Configuration(error.into()))?;
            let mut task = JoinSet::new();
            task.spawn_on(on_its_own(self.clone(), call).in_current_span(), &runtime);
            match task.join_next().await {
                Some(Ok(result)) => result,
                Some(Err(error)) if error.is_panic() => {
                    std::panic::resume_unwind(error.into_panic())
                }
                _ => Err(Error::WorkerCrashed),
            }
        })
    }
}

async fn on_its_own<E: Engine, T: Send + 'static>(store: Store<E>, call: Call<T>) -> Result<T> {
    // An application's pool outlives the store, so `begin_tx` must refuse a closed store's reads.
    if let Some(sqlite) = find::<Sqlite>(store.engine())
        && only_reads(call.sql())
        && !store.is_closed()
    {
        return crate::sqlite::read(sqlite, call).await;
    }
    let is_postgres = Dialect::of(&store)? == Dialect::Postgres;
    // Every connection may have the stale statement, so a second try must bypass their caches.
    let retry = is_postgres.then(|| call.statement.uncached_for_postgres());
    let (mut tx, mut reply) = begin_and_send(&store, call.statement, call.want).await?;
    if let Some(retry) = retry.flatten()
        && reply.as_ref().is_err_and(is_stale)
    {
        _ = tx.rollback().await;
        (tx, reply) = begin_and_send(&store, retry, call.want).await?;
    }
    let result = reply.and_then(call.finish);
    match result {
        Ok(_) => tx.commit().await.map_err(StoreError::new)?,
        // If the rollback fails too, the statement's error is still the more useful one. But after a
        // fatal error, it may be about a row that isn't on disk, such as a duplicate key.
        Err(_) => match tx.rollback().await {
            Err(error) if error.is_fatal() => return Err(StoreError::new(error).into()),
            _ => {}
        },
    }
    result
}

async fn begin_and_send<E: Engine>(
    store: &Store<E>,
    statement: Statement,
    want: Want,
) -> Result<(Tx<E>, Result<Reply>)> {
    // Unlike a write on SQLite's pool, a `Tx` queues fairly with the store's other writers, and
    // reports a failed commit.
    let mut tx = store.begin_tx().await.map_err(StoreError::new)?;
    let sending = statement.send(connection(&mut tx)?, want);
    let reply = sending.await;
    Ok((tx, reply))
}
