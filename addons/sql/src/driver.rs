//! Finding out which database a store or a transaction uses.

use std::any::Any;

use alkstore::engine::Backend;
use alkstore::{BoxedEngine, Engine, HasConnection, Store, Tx};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use sqlx::{Error, PgConnection, Result, SqliteConnection};

/// The database behind a store, for SQL that must differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Dialect {
    /// SQLite.
    Sqlite,
    /// Postgres.
    Postgres,
}

impl Dialect {
    /// Returns the store's database. This makes no database call.
    ///
    /// # Errors
    ///
    /// [`sqlx::Error::Configuration`] on any other engine, including one that wraps these.
    ///
    /// ```
    /// use alkstore::{Engine, Store};
    /// use alkstore_sql::Dialect;
    ///
    /// fn select_version<E: Engine>(store: &Store<E>) -> sqlx::Result<&'static str> {
    ///     Ok(match Dialect::of(store)? {
    ///         Dialect::Sqlite => "SELECT sqlite_version()",
    ///         Dialect::Postgres => "SHOW server_version",
    ///     })
    /// }
    /// ```
    pub fn of<E: Engine>(store: &Store<E>) -> Result<Self> {
        if find::<Sqlite>(store.engine()).is_some() {
            Ok(Self::Sqlite)
        } else if find::<Postgres>(store.engine()).is_some() {
            Ok(Self::Postgres)
        } else {
            Err(unsupported())
        }
    }
}

/// A transaction's sqlx connection, returned by [`connection`].
#[derive(Debug)]
pub enum Connection<'c> {
    /// A connection to SQLite.
    Sqlite(&'c mut SqliteConnection),
    /// A connection to Postgres.
    Postgres(&'c mut PgConnection),
}

/// Returns a transaction's sqlx connection, for types that only one database has, or for libraries
/// that need it. The rules of [`Tx::connection`] apply to it.
///
/// # Errors
///
/// [`sqlx::Error::Configuration`] if the transaction has any other kind of connection.
///
/// ```
/// use alkstore::{Engine, Tx};
/// use alkstore_sql::{Connection, connection};
///
/// async fn lock_stock<E: Engine>(tx: &mut Tx<E>) -> sqlx::Result<()> {
///     match connection(tx)? {
///         Connection::Postgres(postgres) => {
///             sqlx::query("LOCK TABLE stock").execute(postgres).await?;
///         }
///         // The transaction already holds SQLite's only write lock.
///         Connection::Sqlite(_) => {}
///     }
///     Ok(())
/// }
/// ```
pub fn connection<E: Engine, C: HasConnection<E::Conn>>(
    tx: &mut Tx<E, C>,
) -> Result<Connection<'_>> {
    downcast(E::upcast(tx.connection()))
}

/// The engines do the downcasts, because on a boxed store `join_tx` also takes sqlx's transactions
/// and pooled connections.
fn downcast(any: &mut (dyn Any + Send)) -> Result<Connection<'_>> {
    // Even a failed downcast would keep the borrow if we could return its result.
    let found = if <Sqlite as Backend>::downcast(any).is_some() {
        <Sqlite as Backend>::downcast(any).map(Connection::Sqlite)
    } else {
        <Postgres as Backend>::downcast(any).map(Connection::Postgres)
    };
    found.ok_or_else(unsupported)
}

/// Finds an engine in a static or boxed store. Boxing a `BoxedStore` adds another box.
pub(crate) fn find<E: Engine>(engine: &dyn Any) -> Option<&E> {
    let Some(mut boxed) = engine.downcast_ref::<BoxedEngine>() else {
        return engine.downcast_ref();
    };
    while let Some(inner) = boxed.downcast::<BoxedEngine>() {
        boxed = inner;
    }
    boxed.downcast()
}

pub(crate) fn unsupported() -> Error {
    let reason = "alkstore-sql can't run SQL here: the engine is neither SQLite nor Postgres";
    Error::Configuration(reason.into())
}
