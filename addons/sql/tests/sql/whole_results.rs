//! A statement either runs to its end or fails.

use std::time::Duration;

use alkstore::{Engine, SECOND, Store};
use alkstore_sql::{Dialect, query, query_as, query_scalar};
use alkstore_sqlite::SqliteOptions;
use alkstore_test::TestDb;
use anyhow::Result;
use sqlx::sqlite::SqlitePoolOptions;
use tokio::time::timeout;

use crate::support::{create_tables, parents};

/// In a transaction, Postgres refuses a cached statement whose columns have changed. SQLite returns the new ones.
fn check<E: Engine>(store: &Store<E>, result: sqlx::Result<(i64,)>) {
    match result {
        Ok(row) => assert_eq!(row, (1,)),
        Err(error) => {
            assert_eq!(Dialect::of(store).unwrap(), Dialect::Postgres, "{error}");
            // If Postgres refused an earlier, dropped statement, the transaction is aborted (`25P02`).
            let code = error.as_database_error().and_then(|error| error.code());
            assert!(
                matches!(code.as_deref(), Some("0A000" | "25P02")),
                "{error}"
            );
        }
    }
}

/// With sqlx alone, a new column crashes SQLite's thread, and the result is empty.
#[alkstore_test::test(setup = create_tables)]
async fn a_new_column_never_hides_rows<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    let select = || query_as::<(i64,)>("SELECT * FROM parents");
    query("INSERT INTO parents VALUES (1)")
        .execute(store)
        .await?;
    for column in 0..6 {
        let add = format!("ALTER TABLE parents ADD COLUMN c{column} BIGINT");
        query(sqlx::AssertSqlSafe(add)).execute(&other).await?;
        // A statement that is cancelled must not leave its connection hanging either.
        timeout(Duration::ZERO, select().fetch_all(store))
            .await
            .ok();
        assert_eq!(select().fetch_one(store).await?, (1,));
        let mut tx = store.begin_tx().await?;
        timeout(Duration::ZERO, select().fetch_all(&mut tx))
            .await
            .ok();
        check(store, select().fetch_one(&mut tx).await);
        timeout(20 * SECOND, tx.commit()).await?.ok();
    }
    assert_eq!(parents(store).await?, [1]);
    Ok(())
}

/// Reads a column by name, as `#[derive(FromRow)]` does.
struct Kept(i64);

impl<'r, R: sqlx::Row> sqlx::FromRow<'r, R> for Kept
where
    for<'n> &'n str: sqlx::ColumnIndex<R>,
    i64: sqlx::Decode<'r, R::Database> + sqlx::Type<R::Database>,
{
    fn from_row(row: &'r R) -> sqlx::Result<Self> {
        row.try_get("kept").map(Self)
    }
}

#[alkstore_test::test]
async fn a_dropped_column_never_shifts_the_others<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    let create =
        "CREATE TABLE t AS SELECT 0 AS old, CAST(1 AS BIGINT) AS kept, CAST(2 AS BIGINT) AS last";
    query(create).execute(store).await?;
    for change in ["SELECT 1", "ALTER TABLE t DROP COLUMN old"] {
        query(change).execute(&other).await?;
        let select = || query_as::<Kept>("SELECT * FROM t");
        assert_eq!(select().fetch_one(store).await?.0, 1);
        let mut tx = store.begin_tx().await?;
        check(store, select().fetch_one(&mut tx).await.map(|row| (row.0,)));
    }
    Ok(())
}

/// Postgres refuses several statements in one call.
#[alkstore_test::test(setup = create_tables, engines(sqlite))]
async fn fetching_one_row_skips_no_later_statement<E: Engine>(db: TestDb<E>) -> Result<()> {
    let both = "INSERT INTO parents VALUES (1) RETURNING id; INSERT INTO parents VALUES (2)";
    assert_eq!(query_scalar::<i64>(both).fetch_one(db.store()).await?, 1);
    assert_eq!(parents(db.store()).await?, [1, 2]);
    Ok(())
}

/// The last row would overflow, which shows whether the scan has reached it.
#[alkstore_test::test(engines(sqlite))]
async fn fetching_one_row_stops_there<E: Engine>(db: TestDb<E>) -> Result<()> {
    let select = "-- one; any will do
        SELECT abs(column1) FROM (VALUES (1), (-9223372036854775807 - 1)) WHERE ';' = ';'; -- the end";
    assert_eq!(query_scalar::<i64>(select).fetch_one(db.store()).await?, 1);
    Ok(())
}

/// With sqlx alone, SQLite's connection would hang while it holds the write lock.
#[alkstore_test::test(setup = create_tables)]
async fn a_nul_in_the_text_is_refused<E: Engine>(db: TestDb<E>) -> Result<()> {
    let both = query("SELECT 1;\0 DELETE FROM parents").execute(db.store());
    assert!(timeout(20 * SECOND, both).await?.is_err());
    Ok(())
}

/// `RETURNING *` reads the schema first, and a deferred transaction that has read can't wait for the lock.
#[alkstore_test::test(engines(sqlite))]
async fn a_first_write_with_a_wildcard_waits_for_the_lock(db: TestDb) -> Result<()> {
    let create = "CREATE TABLE t AS SELECT 0 AS old, 1 AS kept, 2 AS last";
    query(create).execute(db.store()).await?;
    let pool = SqlitePoolOptions::new().max_connections(1);
    let pool = pool.connect(db.url()).await?;
    for change in ["SELECT 1", "ALTER TABLE t DROP COLUMN old"] {
        let mut writer = db.store().begin_tx().await?;
        query(change).execute(&mut writer).await?;
        let update = async {
            let mut deferred = pool.begin().await?;
            let mut joined = db.store().join_tx(&mut deferred);
            let update = query_as::<Kept>("UPDATE t SET last = 2 RETURNING *");
            update.fetch_one(&mut joined).await
        };
        let (updated, committed) = tokio::join!(update, async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            writer.commit().await
        });
        committed?;
        assert_eq!(updated?.0, 1);
    }
    Ok(())
}

/// A deferred transaction that has read can't wait for the lock, so we must not read the schema needlessly.
#[alkstore_test::test(setup = create_tables, engines(sqlite))]
async fn a_deferred_insert_from_a_wildcard_waits_for_the_lock(db: TestDb) -> Result<()> {
    let pool = sqlx::SqlitePool::connect(db.url()).await?;
    let (writer, mut deferred) = (db.store().begin_tx().await?, pool.begin().await?);
    let mut joined = db.store().join_tx(&mut deferred);
    let insert = query("INSERT INTO parents SELECT * FROM (SELECT 1)").execute(&mut joined);
    let (inserted, committed) = tokio::join!(insert, async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        writer.commit().await
    });
    committed?;
    assert_eq!(inserted?, 1);
    Ok(())
}

#[alkstore_test::test(engines(sqlite))]
async fn a_change_to_an_attached_database_is_noticed(db: TestDb) -> Result<()> {
    let create = "CREATE TABLE t AS SELECT 0 AS old, 1 AS kept, 2 AS last";
    query(create).execute(db.store()).await?;
    let pool = SqlitePoolOptions::new().max_connections(1);
    let pool = pool.connect(&format!("{}-main?mode=rwc", db.url())).await?;
    let store = Store::new(SqliteOptions::new().over_pool(pool.clone()).await?);
    let file = db.url().trim_start_matches("sqlite://");
    let attach = sqlx::query("ATTACH $1 AS other").bind(file);
    attach.execute(&pool).await?;
    for change in ["SELECT 1", "ALTER TABLE t DROP COLUMN old"] {
        query(change).execute(db.store()).await?;
        let row = query_as::<Kept>("SELECT * FROM other.t").fetch_one(&store);
        assert_eq!(row.await?.0, 1);
    }
    Ok(())
}
