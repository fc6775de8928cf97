//! Parameters and syntax.

use alkstore::{Engine, Store};
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;

use super::{assert_only_on_sqlite, pick, run};
use crate::support::Result;

pub(super) async fn create_stock<E: Engine>(db: &TestDb<E>) -> Result {
    let create = "CREATE TABLE stock (sku TEXT PRIMARY KEY, items BIGINT)";
    run(db.store(), &[create, "INSERT INTO stock VALUES ('tea', 1)"]).await
}

pub(super) async fn tea<E: Engine>(store: &Store<E>) -> sqlx::Result<Option<i64>> {
    query_scalar("SELECT items FROM stock WHERE sku = 'tea'")
        .fetch_one(store)
        .await
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn postgres_refuses_an_upsert_with_one_key_twice<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let upsert = query(
        "INSERT INTO stock VALUES ('tea', 2), ('tea', 3) ON CONFLICT (sku) DO UPDATE SET items = excluded.items",
    );
    assert_only_on_sqlite(store, upsert.execute(store).await, 2, "a second time");
    assert_eq!(tea(store).await?, pick(store, Some(3), Some(1)));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn postgres_has_no_question_marks<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let update = query("UPDATE stock SET items = 2 WHERE sku = ?").bind("tea");
    assert_only_on_sqlite(store, update.execute(store).await, 1, "syntax error");

    let update = query("UPDATE stock SET items = $2 + $2 WHERE sku = $1");
    update.bind("tea").bind(2_i64).execute(store).await?;
    assert_eq!(tea(store).await?, Some(4));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn postgres_takes_one_statement_per_call<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let both = query("UPDATE stock SET items = 2; UPDATE stock SET items = items + 1");
    assert_only_on_sqlite(store, both.execute(store).await, 2, "multiple commands");

    let mut tx = store.begin_tx().await?;
    query("UPDATE stock SET items = 4").execute(&mut tx).await?;
    query("UPDATE stock SET items = items + 1")
        .execute(&mut tx)
        .await?;
    tx.commit().await?;
    assert_eq!(tea(store).await?, Some(5));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn an_upsert_must_name_its_table<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let replace = query("INSERT OR REPLACE INTO stock VALUES ('tea', 1)");
    assert_only_on_sqlite(store, replace.execute(store).await, 1, "syntax error");
    let unqualified = "INSERT INTO stock VALUES ('tea', 1)
        ON CONFLICT (sku) DO UPDATE SET items = items";
    assert_only_on_sqlite(
        store,
        query(unqualified).execute(store).await,
        1,
        "ambiguous",
    );

    let qualified = "INSERT INTO stock VALUES ('tea', 2)
        ON CONFLICT (sku) DO UPDATE SET items = stock.items + excluded.items";
    query(qualified).execute(store).await?;
    assert_eq!(tea(store).await?, Some(3));
    Ok(())
}

#[alkstore_test::test(setup = create_stock, locale = "en-US")]
async fn restrict_is_not_always_a_foreign_key_violation<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let is_violation = async || {
        let result = query("DELETE FROM stock").execute(store).await;
        let error = result.expect_err("an order refers to the row");
        error
            .as_database_error()
            .expect("a constraint's error")
            .is_foreign_key_violation()
    };
    let version = "SELECT CAST(current_setting('server_version_num') AS BIGINT) < 180000";
    let is_postgres_before_18: bool = query_scalar(pick(store, "SELECT FALSE", version))
        .fetch_one(store)
        .await?;

    let insert = "INSERT INTO orders VALUES ('tea')";
    let restrict = "CREATE TABLE orders (sku TEXT REFERENCES stock ON DELETE RESTRICT)";
    run(store, &[restrict, insert]).await?;
    assert_eq!(is_violation().await, is_postgres_before_18);

    let plain = "CREATE TABLE orders (sku TEXT REFERENCES stock)";
    run(store, &["DROP TABLE orders", plain, insert]).await?;
    assert!(is_violation().await);
    Ok(())
}
