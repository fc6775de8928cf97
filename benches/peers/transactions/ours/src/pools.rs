//! The application's pools.

use sqlx::postgres::PgPoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use sqlx::{PgPool, SqlitePool};

/// Creates a pool with one connection, so that writers wait in the pool instead of sleeping in SQLite.
pub(crate) fn sqlite(file: &str) -> sqlx::Result<SqlitePool> {
    let options = SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal);
    Ok(SqlitePoolOptions::new()
        .max_connections(1)
        .test_before_acquire(false)
        .connect_lazy_with(options))
}

/// Creates a pool with ten connections.
pub(crate) fn postgres(url: &str) -> sqlx::Result<PgPool> {
    PgPoolOptions::new()
        .test_before_acquire(false)
        .connect_lazy(url)
}
