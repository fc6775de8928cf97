//! Runs SeaORM queries in an alkstore transaction, so that a handler's writes happen exactly once.
//!
//! Enable the `postgres` or `sqlite` feature, and pass an [`Orm`] wherever SeaORM expects a
//! connection:
//!
//! ```
//! use alkstore::{Engine, Tx, worker::Failure};
//! use alkstore_sea_orm::Orm;
//! use sea_orm::ConnectionTrait;
//!
//! async fn book<E: Engine>(tx: &mut Tx<E>) -> Result<(), Failure> {
//!     Orm::new(tx).execute_unprepared("UPDATE seats SET free = free - 1").await?;
//!     Ok(())
//! }
//! ```
//!
//! To enqueue in a transaction that SeaORM began, use [`alkstore::JobBuilder::command`] instead.
//!
//! On SQLite, if one of SeaORM's own transactions reads before it writes, start it with
//! `begin_with_options`, and set `sqlite_transaction_mode` to `Immediate`. Otherwise it fails with
//! `database is locked` whenever a worker writes in between.

#![cfg(any(feature = "postgres", feature = "sqlite"))]

mod engine;
mod session;

use std::fmt::{self, Debug, Display};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use alkstore::{Engine, Tx};
use async_trait::async_trait;
use sea_orm::{
    AccessMode, ConnectionTrait, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult,
    Statement, TransactionError, TransactionOptions, TransactionSession, TransactionTrait,
};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

pub use engine::OrmEngine;
use engine::{exec_error, query_error};
use session::{Savepoint, Session};

/// How long a call on an outer `Orm` waits for a nested transaction to end. If the calling task
/// owns that transaction, waiting without a limit would deadlock.
const NESTED_TIMEOUT: Duration = Duration::from_secs(5);

/// A SeaORM connection that runs its queries in a [`Tx`].
///
/// It borrows the `Tx` until it is dropped. Creating one doesn't access the database.
///
/// The store may be boxed. On an engine other than Postgres and SQLite, or without this crate's
/// feature for the engine, each query fails. SeaORM's `stream` isn't supported.
///
/// # Nested transactions
///
/// [`begin`](TransactionTrait::begin) creates a savepoint and returns another `Orm`. Dropping that
/// without a commit rolls back to the savepoint. While it is open, calls on the outer `Orm` wait,
/// because the rollback would silently undo their writes too. They fail after five seconds. A
/// savepoint can't have its own isolation level or access mode. To call `commit` on one, import
/// `sea_orm::TransactionSession`.
///
/// Only the `Tx` can end the outermost transaction. On the `Orm` from [`Orm::new`], `commit` and
/// `rollback` return an error, and `rollback` also [poisons](Tx::poison) the `Tx`.
///
/// # Cancel safety
///
/// The writes of a cancelled nested transaction never commit. If it is cancelled while its
/// savepoint is being created, released or rolled back, the whole `Tx` is poisoned and the attempt fails.
///
/// As with sqlx, a cancelled query outside a nested transaction may still take effect.
pub struct Orm<'t, E: Engine> {
    session: Arc<Mutex<Session<'t, E>>>,
    /// `None` for the outermost transaction.
    savepoint: Option<Savepoint>,
    backend: DbBackend,
}

impl<'t, E: Engine> Orm<'t, E> {
    /// Wraps a transaction from `handle_tx`, `step_tx`, `begin_tx` or `with_tx`.
    pub fn new(tx: &'t mut Tx<E>) -> Self {
        let mut session = Session::new(tx);
        Self {
            backend: session.connection().backend(),
            session: Arc::new(Mutex::new(session)),
            savepoint: None,
        }
    }

    async fn lock(&self) -> Result<MutexGuard<'_, Session<'t, E>>, DbErr> {
        let mut session = self.session.lock().await;
        // SeaORM opens savepoints by itself, so even two concurrent inserts can get here.
        while let Some(mut nested) = session.nested_in(self.savepoint.as_ref()) {
            drop(session);
            let waited = timeout(NESTED_TIMEOUT, nested.changed()).await;
            session = self.session.lock().await;
            if waited.is_err() {
                break;
            }
        }
        session.enter(self.savepoint.as_ref())?;
        Ok(session)
    }
}

impl<E: Engine> Debug for Orm<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Orm").finish_non_exhaustive()
    }
}

#[async_trait]
impl<E: Engine> ConnectionTrait for Orm<'_, E> {
    fn get_database_backend(&self) -> DbBackend {
        self.backend
    }

    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        let mut session = self.lock().await?;
        session
            .connection()
            .execute(statement)
            .await
            .map_err(exec_error)
    }

    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        let mut session = self.lock().await?;
        session
            .connection()
            .execute_unprepared(sql)
            .await
            .map_err(exec_error)
    }

    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        let mut session = self.lock().await?;
        session
            .connection()
            .query_one(statement)
            .await
            .map_err(query_error)
    }

    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        let mut session = self.lock().await?;
        session
            .connection()
            .query_all(statement)
            .await
            .map_err(query_error)
    }
}

#[async_trait]
impl<E: Engine> TransactionTrait for Orm<'_, E> {
    type Transaction = Self;

    async fn begin(&self) -> Result<Self, DbErr> {
        let savepoint = self.lock().await?.begin().await?;
        Ok(Self {
            session: Arc::clone(&self.session),
            savepoint: Some(savepoint),
            backend: self.backend,
        })
    }

    async fn begin_with_config(
        &self,
        isolation_level: Option<IsolationLevel>,
        access_mode: Option<AccessMode>,
    ) -> Result<Self, DbErr> {
        if isolation_level.is_some() || access_mode == Some(AccessMode::ReadOnly) {
            return Err(DbErr::Custom(
                "a nested transaction can't set an isolation level or be read-only".into(),
            ));
        }
        self.begin().await
    }

    async fn begin_with_options(&self, options: TransactionOptions) -> Result<Self, DbErr> {
        // SQLite's transaction mode doesn't matter, since the `Tx` already holds the write lock.
        self.begin_with_config(options.isolation_level, options.access_mode)
            .await
    }

    async fn transaction<F, T, X>(&self, body: F) -> Result<T, TransactionError<X>>
    where
        F: for<'c> FnOnce(&'c Self) -> Pin<Box<dyn Future<Output = Result<T, X>> + Send + 'c>>
            + Send,
        T: Send,
        X: Display + Debug + Send,
    {
        self.transaction_with_config(body, None, None).await
    }

    async fn transaction_with_config<F, T, X>(
        &self,
        body: F,
        isolation_level: Option<IsolationLevel>,
        access_mode: Option<AccessMode>,
    ) -> Result<T, TransactionError<X>>
    where
        F: for<'c> FnOnce(&'c Self) -> Pin<Box<dyn Future<Output = Result<T, X>> + Send + 'c>>
            + Send,
        T: Send,
        X: Display + Debug + Send,
    {
        let nested = self.begin_with_config(isolation_level, access_mode).await?;
        match body(&nested).await {
            Ok(value) => {
                nested.commit().await?;
                Ok(value)
            }
            Err(error) => {
                nested.rollback().await?;
                Err(TransactionError::Transaction(error))
            }
        }
    }
}

#[async_trait]
impl<E: Engine> TransactionSession for Orm<'_, E> {
    async fn commit(self) -> Result<(), DbErr> {
        if self.savepoint.is_none() {
            return Err(outermost_error());
        }
        self.lock().await?.release().await
    }

    async fn rollback(self) -> Result<(), DbErr> {
        let mut session = self.session.lock().await;
        let Some(savepoint) = self.savepoint else {
            // The caller wants these writes gone, so don't commit them if it ignores the error.
            session.poison();
            return Err(outermost_error());
        };
        session.roll_back(savepoint).await
    }
}

fn outermost_error() -> DbErr {
    DbErr::Custom("only alkstore's `Tx` can end this transaction; use `begin` to nest one".into())
}
