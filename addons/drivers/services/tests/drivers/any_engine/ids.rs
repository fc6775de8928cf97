//! UUIDs and generated ids.

use alkstore::Engine;
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;
use uuid::Uuid;

use super::{assert_only_on_sqlite, pick, run};
use crate::support::Result;

#[alkstore_test::test(locale = "en-US")]
async fn a_uuid_is_not_text<E: Engine>(db: TestDb<E>) -> Result {
    let (store, id) = (db.store(), Uuid::from_u128(7));
    run(store, &["CREATE TABLE users (id UUID)"]).await?;
    query("INSERT INTO users VALUES ($1)")
        .bind(id)
        .execute(store)
        .await?;

    let literal = "SELECT count(*) FROM users WHERE id = '00000000-0000-0000-0000-000000000007'";
    assert_eq!(
        query_scalar::<i64>(literal).fetch_one(store).await?,
        pick(store, 0, 1)
    );
    let text = query_scalar::<i64>("SELECT count(*) FROM users WHERE id = $1");
    let result = text.bind(id.to_string()).fetch_one(store).await;
    assert_only_on_sqlite(store, result, 0, "uuid = text");

    let uuid = query_scalar::<i64>("SELECT count(*) FROM users WHERE id = $1");
    assert_eq!(uuid.bind(id).fetch_one(store).await?, 1);
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn bigserial_generates_nothing_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["CREATE TABLE serials (id BIGSERIAL PRIMARY KEY)"]).await?;
    let insert = query_scalar::<Option<i64>>("INSERT INTO serials DEFAULT VALUES RETURNING id");
    assert_eq!(insert.fetch_one(store).await?, pick(store, None, Some(1)));

    create_orders(&db).await?;
    let insert = query_scalar::<Option<i64>>("INSERT INTO orders DEFAULT VALUES RETURNING id");
    assert_eq!(insert.fetch_one(store).await?, Some(1));
    Ok(())
}

async fn create_orders<E: Engine>(db: &TestDb<E>) -> Result {
    let sqlite = "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT)";
    let postgres = "CREATE TABLE orders (id BIGSERIAL PRIMARY KEY)";
    run(db.store(), &[pick(db.store(), sqlite, postgres)]).await
}

#[alkstore_test::test(setup = create_orders, locale = "en-US")]
async fn last_insert_rowid_reads_another_connection<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["INSERT INTO orders DEFAULT VALUES"]).await?;
    let result = query_scalar::<i64>("SELECT last_insert_rowid()")
        .fetch_one(store)
        .await;
    assert_only_on_sqlite(store, result, 0, "does not exist");

    let insert = query_scalar::<i64>("INSERT INTO orders DEFAULT VALUES RETURNING id");
    assert_eq!(insert.fetch_one(store).await?, 2);
    Ok(())
}

#[alkstore_test::test(setup = create_orders, locale = "en-US")]
async fn an_unknown_column_in_double_quotes_is_text<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["INSERT INTO orders DEFAULT VALUES"]).await?;
    let bare = query_scalar::<String>(r#"SELECT "user" FROM orders"#);
    assert_only_on_sqlite(
        store,
        bare.fetch_one(store).await,
        "user".into(),
        "does not exist",
    );

    let qualified = query_scalar::<String>(r#"SELECT orders."user" FROM orders"#);
    let expected = pick(store, "no such column", "does not exist");
    super::assert_outcome(qualified.fetch_one(store).await, Err(expected));
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn sqlite_ignores_a_cast_after_a_parameter<E: Engine>(db: TestDb<E>) -> Result {
    let (store, id) = (db.store(), Uuid::from_u128(7));
    run(store, &["CREATE TABLE users (id UUID)"]).await?;
    query("INSERT INTO users VALUES ($1)")
        .bind(id)
        .execute(store)
        .await?;
    let text = query_scalar::<i64>("SELECT count(*) FROM users WHERE id = $1::uuid");
    assert_eq!(
        text.bind(id.to_string()).fetch_one(store).await?,
        pick(store, 0, 1)
    );

    // The cast is harmless if the value already has that type, as in an optional filter.
    let filter = "SELECT count(*) FROM users WHERE $1::uuid IS NULL OR id = $1";
    for (id, expected) in [(None, 1), (Some(id), 1), (Some(Uuid::max()), 0)] {
        let count = query_scalar::<i64>(filter).bind(id);
        assert_eq!(count.fetch_one(store).await?, expected);
    }
    Ok(())
}
