//! `QueryBuilder` with the types that need sqlx's optional features, and its documented recipes.

use alkstore::{Engine, Store};
use alkstore_sql::{Dialect, Parameter, QueryBuilder, query, query_scalar};
use alkstore_test::TestDb;
use chrono::DateTime;
use serde_json::json;
use sqlx::types::Json;
use sqlx::types::time::OffsetDateTime;
use uuid::Uuid;

use crate::support::Result;

#[derive(sqlx::Type)]
#[sqlx(type_name = "TEXT", rename_all = "lowercase")]
enum Status {
    Placed,
    Shipped,
    Lost,
}

#[derive(sqlx::Type)]
#[sqlx(type_name = "size", rename_all = "lowercase")]
enum Size {
    Small,
    Medium,
    Large,
}

/// Stores the values in rows 1 to 3 and `NULL` in row 4, and selects them with lists of each length.
async fn check_lists<E: Engine, T>(store: &Store<E>, column: &str, values: [T; 3]) -> Result
where
    T: for<'t> Parameter<'t> + 'static,
{
    let mut create = QueryBuilder::new(format!("CREATE TABLE items (id BIGINT, item {column})"));
    create.build().execute(store).await?;
    let mut insert = QueryBuilder::new("INSERT INTO items");
    insert.push_values((1_i64..).zip(&values), |mut row, (id, value)| {
        row.push_bind(id).push_bind(value);
    });
    insert.push(", (4, NULL)").build().execute(store).await?;

    let cases: [(&str, usize, &[i64]); 6] = [
        ("IN", 0, &[]),
        ("IN", 1, &[1]),
        ("IN", 2, &[1, 2]),
        ("NOT IN", 0, &[1, 2, 3, 4]),
        ("NOT IN", 1, &[2, 3]),
        ("NOT IN", 2, &[3]),
    ];
    for (operator, length, expected) in cases {
        let mut select = QueryBuilder::new(format!("SELECT id FROM items WHERE item {operator} "));
        select.push_list(&values[..length]).push(" ORDER BY id");
        let ids: Vec<i64> = select.build_query_scalar().fetch_all(store).await?;
        assert_eq!(ids, expected, "{operator} with {length} values");
    }
    Ok(())
}

#[alkstore_test::test]
async fn postgres_refuses_empty_brackets<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let result = query_scalar::<bool>("SELECT 1 IN ()")
        .fetch_one(store)
        .await;
    match Dialect::of(store)? {
        Dialect::Sqlite => assert!(!result?),
        Dialect::Postgres => {
            assert!(result.is_err_and(|error| error.to_string().contains("syntax error")));
        }
    }
    Ok(())
}

#[alkstore_test::test]
async fn a_list_of_uuids<E: Engine>(db: TestDb<E>) -> Result {
    check_lists(db.store(), "UUID", [1, 2, 3].map(Uuid::from_u128)).await
}

#[alkstore_test::test]
async fn a_list_of_chrono_times<E: Engine>(db: TestDb<E>) -> Result {
    let times = [0, 500_000_000, 1_000_000_000].map(DateTime::from_timestamp_nanos);
    check_lists(db.store(), "TIMESTAMPTZ", times).await
}

#[alkstore_test::test]
async fn a_list_of_the_time_crates_times<E: Engine>(db: TestDb<E>) -> Result {
    let times = [0, 500, 1000].map(std::time::Duration::from_millis);
    let times = times.map(|since| OffsetDateTime::UNIX_EPOCH + since);
    check_lists(db.store(), "TIMESTAMPTZ", times).await
}

#[alkstore_test::test]
async fn a_list_of_json_values<E: Engine>(db: TestDb<E>) -> Result {
    check_lists(db.store(), "JSONB", [1, 2, 3].map(|n| json!({ "n": n }))).await
}

#[alkstore_test::test]
async fn a_list_of_values_wrapped_in_json<E: Engine>(db: TestDb<E>) -> Result {
    check_lists(db.store(), "JSONB", [1, 2, 3].map(|n| Json(vec![n]))).await
}

#[alkstore_test::test]
async fn a_list_of_an_enum_stored_as_text<E: Engine>(db: TestDb<E>) -> Result {
    let statuses = [Status::Placed, Status::Shipped, Status::Lost];
    check_lists(db.store(), "TEXT", statuses).await
}

#[alkstore_test::test]
async fn a_list_of_a_postgres_enum<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let column = match Dialect::of(store)? {
        Dialect::Sqlite => "TEXT",
        Dialect::Postgres => {
            let create = query("CREATE TYPE size AS ENUM ('small', 'medium', 'large')");
            create.execute(store).await?;
            "size"
        }
    };
    check_lists(store, column, [Size::Small, Size::Medium, Size::Large]).await
}

#[alkstore_test::test]
async fn the_guides_recipes_handle_more_values_than_the_limit<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let create = query("CREATE TABLE orders (id BIGINT PRIMARY KEY, sku TEXT, cents BIGINT)");
    create.execute(store).await?;
    let orders = Vec::from_iter((0..33_000_i64).map(|id| (id, format!("sku {id}"), id)));
    let mut tx = store.begin_tx().await?;
    for chunk in orders.chunks(1000) {
        let mut insert = QueryBuilder::new("INSERT INTO orders (id, sku, cents) ");
        insert.push_values(chunk, |mut row, (id, sku, cents)| {
            row.push_bind(id).push_bind(sku).push_bind(cents);
        });
        insert.build().execute(&mut tx).await?;
    }
    tx.commit().await?;

    let ids = Vec::from_iter(98..=100_i64);
    let mut select = QueryBuilder::new("SELECT sku FROM orders WHERE id IN ");
    select
        .push_list(&ids)
        .push(" AND cents >= ")
        .push_bind(100_i64);
    let skus: Vec<String> = select.build_query_scalar().fetch_all(store).await?;
    assert_eq!(skus, ["sku 100"]);

    let ids = Vec::from_iter(0..32_999_i64);
    let sql = match Dialect::of(store)? {
        Dialect::Sqlite => {
            "SELECT sku FROM orders WHERE id NOT IN (SELECT value FROM json_each($1))"
        }
        Dialect::Postgres => {
            "SELECT sku FROM orders WHERE id NOT IN
             (SELECT value::bigint FROM json_array_elements_text($1::json))"
        }
    };
    let select = query_scalar(sql).bind(serde_json::to_string(&ids)?);
    let skus: Vec<String> = select.fetch_all(store).await?;
    assert_eq!(skus, ["sku 32999"]);
    Ok(())
}
