//! Parts of the comparison that are different on each engine.

use std::future::Future;

use alkstore::{Open, Store, Tx};
use alkstore_postgres::Postgres;
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use peer_harness::Result;
use sqlx::{query, query_scalar};

/// An engine that can be measured.
pub(crate) trait Measured: Open {
    /// Statement that counts the jobs in the database.
    const COUNT_JOBS: &str;

    /// Opens a store with `synchronous=NORMAL` on SQLite, and with the defaults on Postgres.
    fn open_normal(store: &str) -> impl Future<Output = Result<Store<Self>>> + Send;

    /// Runs a statement that returns nothing.
    fn execute(tx: &mut Tx<Self>, sql: &'static str) -> impl Future<Output = Result<()>> + Send;

    /// Runs a statement that returns a number.
    fn count(tx: &mut Tx<Self>, sql: &'static str) -> impl Future<Output = Result<i64>> + Send;
}

impl Measured for Sqlite {
    const COUNT_JOBS: &str = "SELECT count(*) FROM __alkstore_jobs";

    async fn open_normal(store: &str) -> Result<Store<Self>> {
        let options = SqliteOptions::new().synchronous(Synchronous::Normal);
        Ok(Store::new(options.open(store).await?))
    }

    async fn execute(tx: &mut Tx<Self>, sql: &'static str) -> Result<()> {
        query(sql).execute(tx.connection()).await?;
        Ok(())
    }

    async fn count(tx: &mut Tx<Self>, sql: &'static str) -> Result<i64> {
        Ok(query_scalar(sql).fetch_one(tx.connection()).await?)
    }
}

impl Measured for Postgres {
    const COUNT_JOBS: &str = "SELECT count(*) FROM alkstore.jobs";

    async fn open_normal(store: &str) -> Result<Store<Self>> {
        Ok(Store::open(store).await?)
    }

    async fn execute(tx: &mut Tx<Self>, sql: &'static str) -> Result<()> {
        query(sql).execute(tx.connection()).await?;
        Ok(())
    }

    async fn count(tx: &mut Tx<Self>, sql: &'static str) -> Result<i64> {
        Ok(query_scalar(sql).fetch_one(tx.connection()).await?)
    }
}
