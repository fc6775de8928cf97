//! Statements that run on their own.

use std::time::Duration;

use alkstore::{Engine, SECOND, Store};
#[cfg(unix)]
use alkstore_postgres::Postgres;
use alkstore_sql::{StoreError, query, query_scalar};
use alkstore_test::TestDb;
use anyhow::Result;
use sqlx::Error;
use tokio::time::{sleep, timeout};

use crate::support::{SqliteOverPool, create_tables, parents};

#[alkstore_test::test(setup = create_tables, engines(sqlite, postgres, SqliteOverPool))]
async fn a_read_does_not_wait_for_an_open_transaction<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut tx = db.store().begin_tx().await?;
    query("INSERT INTO parents VALUES (1)")
        .execute(&mut tx)
        .await?;
    // A read that needed SQLite's write lock would fail after the busy timeout.
    for text in [
        "/* a read */ WITH p AS (SELECT * FROM parents) SELECT count(*) FROM p WHERE 'delete' <> ';'",
        "VALUES (CAST(0 AS BIGINT))",
    ] {
        assert_eq!(query_scalar::<i64>(text).fetch_one(db.store()).await?, 0);
    }
    Ok(tx.commit().await?)
}

#[alkstore_test::test(setup = create_tables, engines(sqlite, postgres, SqliteOverPool))]
async fn an_error_means_that_nothing_was_written<E: Engine>(db: TestDb<E>) -> Result<()> {
    let store = db.store();
    // `fetch_one` returns one row, but the whole statement takes effect.
    let insert = "INSERT INTO parents VALUES (1), (2) RETURNING id";
    query_scalar::<i64>(insert).fetch_one(store).await?;
    let duplicate = query(insert).execute(store).await.unwrap_err();
    assert!(duplicate.as_database_error().unwrap().is_unique_violation());

    let as_bytes = query_scalar::<Vec<u8>>("INSERT INTO parents VALUES (3) RETURNING id");
    let undecodable = as_bytes.fetch_one(store).await;
    assert!(
        matches!(undecodable, Err(Error::ColumnDecode { .. })),
        "{undecodable:?}"
    );

    let orphan = query_scalar::<i64>("INSERT INTO children VALUES (404) RETURNING parent");
    let failed_commit = orphan.fetch_one(store).await.unwrap_err();
    let failed_commit = failed_commit.as_database_error().unwrap();
    assert!(
        failed_commit.is_foreign_key_violation(),
        "{failed_commit:?}"
    );
    assert!(matches!(
        failed_commit.code().as_deref(),
        Some("787" | "23503")
    ));
    assert!(failed_commit.try_downcast_ref::<StoreError>().is_some());

    assert!(query("VACUUM").execute(store).await.is_err());
    assert_eq!(parents(store).await?, [1, 2]);
    let children = query_scalar::<i64>("SELECT count(*) FROM children");
    assert_eq!(children.fetch_one(store).await?, 0);
    Ok(())
}

#[alkstore_test::test(setup = create_tables, engines(sqlite, postgres, SqliteOverPool))]
async fn a_closed_store_refuses_reads_and_writes<E: Engine>(db: TestDb<E>) {
    db.store().close().await;
    for text in ["SELECT 1", "DELETE FROM parents"] {
        let error = query(text).execute(db.store()).await.unwrap_err();
        let error = error
            .as_database_error()
            .unwrap()
            .downcast_ref::<StoreError>();
        assert!(error.to_string().contains("closed"), "{error}");
    }
}

/// It takes a few milliseconds, or SQLite would answer within one poll.
const SLOW_INCREMENT: &str = "UPDATE parents SET id = id + (
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 30000) SELECT min(i) FROM c)";

/// Combinators such as `buffered` keep a future without polling it.
#[alkstore_test::test(setup = create_tables)]
async fn a_write_that_is_no_longer_polled_blocks_nobody<E: Engine>(db: TestDb<E>) -> Result<()> {
    query("INSERT INTO parents VALUES (0)")
        .execute(db.store())
        .await?;
    for polls in 1..=5 {
        let mut paused = query(SLOW_INCREMENT).execute(db.store());
        for _ in 0..polls {
            if futures::poll!(&mut paused).is_ready() {
                break;
            }
            sleep(Duration::from_millis(2)).await;
        }
        timeout(20 * SECOND, query(SLOW_INCREMENT).execute(db.store())).await??;
    }
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_dropped_write_is_aborted<E: Engine>(db: TestDb<E>) -> Result<()> {
    let store = db.store();
    query("INSERT INTO parents VALUES (0)")
        .execute(store)
        .await?;
    let mut holder = store.begin_tx().await?;
    query("UPDATE parents SET id = 1")
        .execute(&mut holder)
        .await?;
    let blocked = query("UPDATE parents SET id = id + 100").execute(store);
    assert!(timeout(SECOND / 5, blocked).await.is_err());
    holder.commit().await?;
    query("UPDATE parents SET id = id + 1")
        .execute(store)
        .await?;
    assert_eq!(parents(store).await?, [2]);
    Ok(())
}

/// The documentation of `Executor` gives this cost.
#[cfg(unix)]
#[alkstore_test::test(engines(postgres))]
async fn a_read_takes_three_round_trips(db: TestDb) -> Result<()> {
    let server = alkstore_test_postgres::PostgresServer::shared();
    if !server.is_own() {
        alkstore_test_postgres::skip("it needs a proxy to a server of its own");
        return Ok(());
    }
    let proxy = alkstore_test_postgres::Proxy::to(server.address());
    let port = |port: u16| format!(":{port}/");
    let url = db
        .url()
        .replace(&port(server.address().1), &port(proxy.port()));
    let store = Store::<Postgres>::open(&url).await?;
    let mut costs = Vec::new();
    // Connecting and the store's background work add to some of the counts.
    for _ in 0..21 {
        let before = proxy.round_trips();
        query("SELECT 1").execute(&store).await?;
        costs.push(proxy.round_trips() - before);
    }
    costs.sort_unstable();
    assert!(costs[0] <= 3, "{costs:?}");
    store.close().await;
    Ok(())
}

#[alkstore_test::test(engines(SqliteOverPool))]
async fn a_read_that_is_no_longer_polled_blocks_nobody<E: Engine>(db: TestDb<E>) -> Result<()> {
    let long = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 30000) SELECT i FROM c";
    let mut paused = query_scalar::<i64>(long).fetch_all(db.store());
    for _ in 0..5 {
        assert!(futures::poll!(&mut paused).is_pending());
        tokio::task::yield_now().await;
    }
    // The pool has one connection.
    timeout(20 * SECOND, query("SELECT 1").execute(db.store())).await??;
    Ok(())
}

#[alkstore_test::test(setup = create_tables, engines(sqlite))]
async fn dropped_reads_are_interrupted<E: Engine>(db: TestDb<E>) -> Result<()> {
    query("INSERT INTO parents VALUES (1)")
        .execute(db.store())
        .await?;
    let count = |columns, limit: i64| {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT id FROM parents UNION ALL SELECT i + 1 FROM n LIMIT $1) SELECT {columns} FROM n"
        );
        query_scalar::<i64>(sqlx::AssertSqlSafe(sql))
            .bind(limit)
            .fetch_one(db.store())
    };
    for columns in ["count(*)", "count(*), *"] {
        // The pool has ten connections.
        let endless = futures::future::join_all((0..12).map(|_| count(columns, -1)));
        timeout(SECOND / 2, endless).await.unwrap_err();
        for _ in 0..12 {
            assert_eq!(count(columns, 20_000).await?, 20_000);
        }
    }
    // A read that was still running would block this.
    let pool = sqlx::SqlitePool::connect(db.url()).await?;
    let checkpoint = sqlx::query_scalar::<_, bool>("PRAGMA wal_checkpoint(TRUNCATE)");
    assert!(!checkpoint.fetch_one(&pool).await?, "the log is busy");
    Ok(())
}

#[alkstore_test::test(engines(SqliteOverPool))]
async fn an_applications_progress_handler_stays<E: Engine>(db: TestDb<E>) -> Result<()> {
    let pool = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
    let pool = pool.connect(db.url()).await?;
    let store = Store::new(
        alkstore_sqlite::SqliteOptions::new()
            .over_pool(pool.clone())
            .await?,
    );
    pool.acquire()
        .await?
        .lock_handle()
        .await?
        .set_progress_handler(1000, || false);
    let long = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT count(*) FROM n";
    let error = query(long).execute(&store).await.unwrap_err();
    assert!(error.to_string().contains("interrupted"), "{error}");
    Ok(())
}
