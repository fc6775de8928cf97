//! sqlx rolls back the outer transaction when a nested `begin` fails or is cancelled.

use std::time::Duration;

use alkstore::Store;
use alkstore_postgres::PostgresOptions;
use rstest::rstest;
use sqlx::{Connection as _, Executor as _, PgPool};
use tokio::time::timeout;

use crate::support::{database, queue};

#[rstest]
#[tokio::test]
async fn nothing_commits_after_a_cancelled_nested_begin(
    #[values("url", "pool", "pooler")] opened_by: &str,
    #[values(false, true)] writes_again: bool,
) {
    const WRITE: &str = "INSERT INTO writes DEFAULT VALUES";
    const WAIT: Duration = Duration::from_millis(20);
    let database = database();
    database.sql("CREATE TABLE writes ()");
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let options = PostgresOptions::new().statement_cache(opened_by != "pooler");
    let engine = if opened_by == "pool" {
        options.over_pool(pool.clone()).await
    } else {
        options.open(&database.url()).await
    };
    let store = Store::new(engine.unwrap());
    let work = queue(&store, "work").typed::<i64>();
    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(WRITE).await.unwrap();

    // The nested begin times out because it is queued behind a statement that waits for a lock.
    let lock = "SELECT pg_advisory_xact_lock(1)";
    let mut blocker = pool.begin().await.unwrap();
    blocker.execute(lock).await.unwrap();
    timeout(WAIT, tx.connection().execute(lock))
        .await
        .unwrap_err();
    timeout(WAIT, tx.connection().begin()).await.unwrap_err();
    blocker.rollback().await.unwrap();

    if writes_again {
        tx.connection().execute("SELECT 1").await.ok();
        tx.connection().execute(WRITE).await.unwrap_err();
        work.job(&1).send_tx(&mut tx).await.unwrap_err();
    }
    tx.commit().await.unwrap_err();
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "0");

    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(WRITE).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "1");
}

#[tokio::test]
async fn nothing_commits_after_a_failed_nested_begin() {
    let database = database();
    database.sql("CREATE TABLE writes ()");
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let store = Store::new(PostgresOptions::new().over_pool(pool).await.unwrap());
    // The engine takes different paths depending on how soon the server's errors arrive.
    for _ in 0..50 {
        let mut tx = store.begin_tx().await.unwrap();
        tx.connection().execute("SELECT 1 / 0").await.unwrap_err();
        tx.connection().begin().await.unwrap_err();
        for _ in 0..3 {
            let write = tx.connection().execute("INSERT INTO writes DEFAULT VALUES");
            write.await.unwrap_err();
        }
        tx.commit().await.unwrap_err();
    }
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "0");
}
