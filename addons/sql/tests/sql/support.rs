//! The tests' tables, and stores over an application's pool.

use alkstore::testing::Clock;
use alkstore::{Engine, Store};
use alkstore_sql::{query, query_scalar};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use alkstore_test::{BoxError, TestDb, TestEngine};

pub(crate) async fn create_tables<E: Engine>(db: &TestDb<E>) -> sqlx::Result<()> {
    for table in [
        "CREATE TABLE parents (id BIGINT PRIMARY KEY)",
        "CREATE TABLE children (parent BIGINT REFERENCES parents DEFERRABLE INITIALLY DEFERRED)",
        "CREATE TABLE visits (place TEXT NOT NULL)",
    ] {
        query(table).execute(db.store()).await?;
    }
    Ok(())
}

pub(crate) async fn parents<E: Engine>(store: &Store<E>) -> sqlx::Result<Vec<i64>> {
    query_scalar("SELECT id FROM parents ORDER BY id")
        .fetch_all(store)
        .await
}

/// The pool has one connection, which the first transaction takes away.
pub(crate) struct SqliteOverPool;

impl TestEngine for SqliteOverPool {
    type Engine = Sqlite;
    type Database = <Sqlite as TestEngine>::Database;

    async fn create_database() -> Result<(Self::Database, String), BoxError> {
        Sqlite::create_database().await
    }

    async fn open(_: &Self::Database, url: &str, clock: &Clock) -> alkstore::Result<Sqlite> {
        let pool = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
        let pool = pool.connect(&format!("{url}?mode=rwc")).await.unwrap();
        SqliteOptions::new().clock(clock).over_pool(pool).await
    }
}
