//! Migrations that `sqlx::migrate!` embeds. The guide shows `migrate`, and its API docs the
//! rebuild and the index.

use alkstore_sql::{Connection, Dialect, connection, query, query_scalar};
use alkstore_test::TestDb;

use crate::support::Result;

use alkstore::{Engine, Store};
use sqlx::migrate::MigrateError;

async fn migrate<E: Engine>(store: &Store<E>) -> Result<(), MigrateError> {
    let sqlite = sqlx::migrate!("migrations/sqlite");
    let postgres = sqlx::migrate!("migrations/postgres");
    alkstore_sql::migrate(store, &sqlite, &postgres).await
}

async fn numbers<E: Engine>(store: &Store<E>, sql: &'static str) -> sqlx::Result<Vec<i64>> {
    query_scalar(sql).fetch_all(store).await
}

#[alkstore_test::test]
async fn instances_that_start_together_apply_each_file_once<E: Engine>(db: TestDb<E>) -> Result {
    let (store, other) = (db.store(), db.open().await?);
    tokio::try_join!(migrate(store), migrate(&other))?;
    migrate(store).await?;

    let (versions, index) = match Dialect::of(store)? {
        Dialect::Sqlite => (
            vec![1, 2, 3, 4, 5, 6, 8],
            "SELECT count(*) FROM sqlite_schema WHERE name = 'orders_by_cents'",
        ),
        Dialect::Postgres => (
            vec![1, 2, 3, 4, 5, 6, 7, 8],
            "SELECT count(*) FROM pg_index WHERE indexrelid = 'orders_by_cents'::regclass AND indisvalid",
        ),
    };
    let applied = "SELECT version FROM _sqlx_migrations ORDER BY version";
    assert_eq!(numbers(store, applied).await?, versions);
    assert_eq!(numbers(store, index).await?, [1]);
    let shipped = "SELECT cents FROM orders WHERE status = 'shipped' ORDER BY id";
    assert_eq!(numbers(store, shipped).await?, [100, 200]);
    Ok(())
}

#[alkstore_test::test]
async fn a_rebuild_keeps_children_cascades_and_the_id_counter<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    migrate(store).await?;
    let parcels = "SELECT order_id FROM parcels ORDER BY order_id";
    assert_eq!(numbers(store, parcels).await?, [1, 2]);

    // An earlier file deleted order 3.
    let insert = "INSERT INTO orders (cents) VALUES (NULL) RETURNING id";
    assert_eq!(numbers(store, insert).await?, [4]);

    query("DELETE FROM orders WHERE id = 1")
        .execute(store)
        .await?;
    assert_eq!(numbers(store, parcels).await?, [2]);
    Ok(())
}

#[alkstore_test::test]
async fn a_file_that_sqlx_has_reverted_is_applied_again<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let notes = "SELECT count(*) FROM notes";
    migrate(store).await?;
    assert_eq!(numbers(store, notes).await?, [0]);

    let mut tx = store.begin_tx().await?;
    match connection(&mut tx)? {
        Connection::Sqlite(sqlite) => sqlx::migrate!("migrations/sqlite").undo(sqlite, 7).await?,
        Connection::Postgres(postgres) => {
            sqlx::migrate!("migrations/postgres")
                .undo(postgres, 7)
                .await?;
        }
    }
    tx.commit().await?;
    let error = numbers(store, notes).await.expect_err("the table is gone");
    assert!(error.to_string().contains("notes"), "{error}");

    migrate(store).await?;
    assert_eq!(numbers(store, notes).await?, [0]);
    Ok(())
}
