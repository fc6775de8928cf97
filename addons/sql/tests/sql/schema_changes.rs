//! Statements after another connection has changed the schema.

use alkstore::Engine;
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;
use anyhow::Result;
use futures::future::try_join_all;
use sqlx::AssertSqlSafe;

use crate::support::SqliteOverPool;

#[alkstore_test::test(engines(sqlite, postgres, SqliteOverPool))]
async fn a_write_sees_a_new_column_and_index<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    query("CREATE TABLE t (a BIGINT)").execute(store).await?;
    for (change, write) in [
        ("ALTER TABLE t ADD b BIGINT", "INSERT INTO t VALUES (1, 2)"),
        (
            "CREATE UNIQUE INDEX one_a ON t (a)",
            "INSERT INTO t VALUES (1, 0) ON CONFLICT (a) DO UPDATE SET b = t.b + 1",
        ),
    ] {
        query(change).execute(&other).await?;
        let mut tx = store.begin_tx().await?;
        assert_eq!(query(write).execute(&mut tx).await?, 1);
        tx.commit().await?;
    }
    let all = query_scalar::<i64>("SELECT b FROM t").fetch_all(store);
    assert_eq!(all.await?, [3]);
    Ok(())
}

/// Postgres refuses several statements in one call.
#[alkstore_test::test(engines(sqlite, SqliteOverPool))]
async fn several_statements_see_a_new_column_and_run_once<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    query("CREATE TABLE t (a BIGINT)").execute(store).await?;
    query("ALTER TABLE t ADD b BIGINT").execute(&other).await?;
    let mut tx = store.begin_tx().await?;
    let both = query("INSERT INTO t VALUES (1, 2); INSERT INTO missing VALUES (1)");
    let error = both.execute(&mut tx).await.unwrap_err();
    assert!(error.to_string().contains("no such table"), "{error}");
    let count = query_scalar::<i64>("SELECT count(*) FROM t");
    assert_eq!(count.fetch_one(&mut tx).await?, 1);
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn reads_on_a_store_survive_a_widened_column<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    let create = "CREATE TABLE t AS SELECT 'a'::varchar(5) AS name";
    query(create).execute(store).await?;
    let read = |_| {
        query_scalar::<String>("SELECT name FROM t, pg_sleep($1)")
            .bind(0.02)
            .fetch_one(store)
    };
    for width in [10, 20] {
        // Every connection prepares the statement.
        try_join_all((0..20).map(read)).await?;
        let widen = format!("ALTER TABLE t ALTER name TYPE varchar({width})");
        query(AssertSqlSafe(widen)).execute(&other).await?;
        assert_eq!(read(0).await?, "a");
        assert_eq!(try_join_all((0..20).map(read)).await?, ["a"; 20]);
    }
    Ok(())
}
