//! The application's connections.

use sqlx::postgres::PgPoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use sqlx::{ConnectOptions as _, PgPool, SqliteConnection, SqlitePool};
use tokio::sync::{Mutex, MutexGuard};

/// A connection that all tasks share. It is faster than a pool of one, which pings its connection
/// after each use.
pub(crate) struct Shared(Mutex<SqliteConnection>);

impl Shared {
    pub(crate) async fn open(file: &str) -> sqlx::Result<Self> {
        Ok(Self(Mutex::new(sqlite_options(file).connect().await?)))
    }

    /// Has the signature of a pool's `acquire`, so that the same code can use either.
    pub(crate) async fn acquire(&self) -> sqlx::Result<MutexGuard<'_, SqliteConnection>> {
        Ok(self.0.lock().await)
    }
}

/// Returns options with the same durability as alkstore's default.
fn sqlite_options(file: &str) -> SqliteConnectOptions {
    SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Full)
}

/// Creates a pool with one connection, so that writers wait in the pool instead of sleeping in SQLite.
pub(crate) fn sqlite(file: &str) -> sqlx::Result<SqlitePool> {
    Ok(SqlitePoolOptions::new()
        .max_connections(1)
        .test_before_acquire(false)
        .connect_lazy_with(sqlite_options(file)))
}

/// Creates a pool with ten connections.
pub(crate) fn postgres(url: &str) -> sqlx::Result<PgPool> {
    PgPoolOptions::new()
        .test_before_acquire(false)
        .connect_lazy(url)
}
