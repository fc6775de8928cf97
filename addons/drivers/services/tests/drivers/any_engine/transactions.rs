//! Locks and failed statements.

use std::time::Instant;

use alkstore::worker::Failure;
use alkstore::{Engine, SECOND};
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;

use super::statements::{create_stock, tea};
use super::{assert_only_on_sqlite, assert_outcome, pick};
use crate::support::Result;

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn sqlite_has_no_for_update<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let select = query_scalar::<i64>("SELECT items FROM stock FOR UPDATE");
    assert_outcome(
        select.fetch_one(store).await,
        pick(store, Err("syntax error"), Ok(1)),
    );

    // Without a lock, these would read the same number and overwrite each other's writes.
    let increments = (0..4).map(async |_| {
        let mut tx = store.begin_tx().await?;
        let lock = "UPDATE stock SET items = items WHERE sku = 'tea' RETURNING items";
        let items: i64 = query_scalar(lock).fetch_one(&mut tx).await?;
        tokio::time::sleep(SECOND / 20).await;
        query("UPDATE stock SET items = $1")
            .bind(items + 1)
            .execute(&mut tx)
            .await?;
        Ok::<_, Failure>(tx.commit().await?)
    });
    futures::future::try_join_all(increments).await?;
    assert_eq!(tea(store).await?, Some(5));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn a_failed_statement_aborts_a_postgres_transaction<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let duplicate = || query("INSERT INTO stock VALUES ('tea', 9)");
    let mut tx = store.begin_tx().await?;
    assert!(duplicate().execute(&mut tx).await.is_err());
    let result = query("UPDATE stock SET items = 2").execute(&mut tx).await;
    assert_only_on_sqlite(store, result, 1, "transaction is aborted");
    assert_eq!(tx.commit().await.is_ok(), pick(store, true, false));
    assert_eq!(tea(store).await?, pick(store, Some(2), Some(1)));

    let mut tx = store.begin_tx().await?;
    let insert = tx.savepoint(async |tx| Ok::<_, Failure>(duplicate().execute(tx).await?));
    assert!(insert.await.is_err());
    query("UPDATE stock SET items = 3").execute(&mut tx).await?;
    tx.commit().await?;
    assert_eq!(tea(store).await?, Some(3));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn a_write_on_the_store_waits_for_your_own_tx_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let mut tx = store.begin_tx().await?;
    let start = Instant::now();
    let result = query("UPDATE stock SET items = 2").execute(store).await;
    assert_eq!(result.is_ok(), pick(store, false, true), "{result:?}");
    assert!(result.is_ok() || start.elapsed() >= 4 * SECOND);

    query("UPDATE stock SET items = 3").execute(&mut tx).await?;
    tx.commit().await?;
    assert_eq!(tea(store).await?, Some(3));
    Ok(())
}
