//! Nulls, numbers, text and JSON.

use alkstore::Engine;
use alkstore_sql::{query, query_as, query_scalar};
use alkstore_test::TestDb;
use serde_json::{Value, json};

use super::{assert_only_on_sqlite, assert_outcome, pick, run};
use crate::support::Result;

async fn create_item<E: Engine>(db: &TestDb<E>) -> Result {
    let create = "CREATE TABLE items (name TEXT, note TEXT, small INTEGER, big BIGINT, j JSONB)";
    run(
        db.store(),
        &[create, "INSERT INTO items VALUES ('Tea', NULL, 1, 1, NULL)"],
    )
    .await
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn null_needs_an_option<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let number = query_scalar::<i64>("SELECT max(big) FROM items WHERE false");
    assert_only_on_sqlite(store, number.fetch_one(store).await, 0, "unexpected null");
    let text = query_scalar::<String>("SELECT note FROM items");
    assert_only_on_sqlite(
        store,
        text.fetch_one(store).await,
        String::new(),
        "unexpected null",
    );

    let both = "SELECT max(big), max(note) FROM items WHERE false";
    let options = query_as::<(Option<i64>, Option<String>)>(both);
    assert_eq!(options.fetch_one(store).await?, (None, None));
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn integers_have_sizes_on_postgres<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    for sql in ["SELECT small FROM items", "SELECT SUM(big) FROM items"] {
        let result = query_scalar::<i64>(sql).fetch_one(store).await;
        assert_only_on_sqlite(store, result, 1, "mismatched types");
    }

    for sql in [
        "SELECT big FROM items",
        "SELECT CAST(SUM(big) AS BIGINT) FROM items",
    ] {
        assert_eq!(query_scalar::<i64>(sql).fetch_one(store).await?, 1);
    }
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn numeric_is_a_float_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let create = "CREATE TABLE accounts (euros NUMERIC(10, 2), cents BIGINT)";
    let add = "UPDATE accounts SET euros = euros + 0.20, cents = cents + 20";
    run(
        store,
        &[create, "INSERT INTO accounts VALUES (0.10, 10)", add],
    )
    .await?;
    let is_exact = query_scalar::<bool>("SELECT euros = 0.30 FROM accounts");
    assert_eq!(is_exact.fetch_one(store).await?, pick(store, false, true));

    assert_eq!(
        query_scalar::<i64>("SELECT cents FROM accounts")
            .fetch_one(store)
            .await?,
        30
    );
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn like_ignores_case_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let like = query_scalar::<bool>("SELECT name LIKE $1 FROM items");
    assert_eq!(
        like.bind("tE%").fetch_one(store).await?,
        pick(store, true, false)
    );

    let lower = query_scalar::<bool>("SELECT lower(name) LIKE lower($1) FROM items");
    assert!(lower.bind("tE%").fetch_one(store).await?);
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn null_sorts_first_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["INSERT INTO items (big) VALUES (NULL)"]).await?;
    let (first, last) = ([None, Some(1)], [Some(1), None]);
    let sorted = query_scalar::<Option<i64>>("SELECT big FROM items ORDER BY big");
    assert_eq!(sorted.fetch_all(store).await?, pick(store, first, last));

    let sorted = query_scalar::<Option<i64>>("SELECT big FROM items ORDER BY big NULLS LAST");
    assert_eq!(sorted.fetch_all(store).await?, last);
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn an_extracted_json_number_is_text_on_postgres<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    query("UPDATE items SET j = $1")
        .bind(json!({"a": 1}))
        .execute(store)
        .await?;
    let is_equal = query_scalar::<bool>("SELECT j ->> 'a' = '1' FROM items");
    assert_eq!(is_equal.fetch_one(store).await?, pick(store, false, true));

    let cast = query_scalar::<bool>("SELECT CAST(j ->> 'a' AS BIGINT) = 1 FROM items");
    assert!(cast.fetch_one(store).await?);
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn sqlite_converts_a_json_number_in_a_jsonb_column<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    query("UPDATE items SET j = $1")
        .bind(json!(42))
        .execute(store)
        .await?;
    let result = query_scalar::<Value>("SELECT j FROM items")
        .fetch_one(store)
        .await;
    assert_outcome(result, pick(store, Err("mismatched types"), Ok(json!(42))));

    let create = pick(
        store,
        "CREATE TABLE docs (j TEXT)",
        "CREATE TABLE docs (j JSONB)",
    );
    run(store, &[create]).await?;
    query("INSERT INTO docs VALUES ($1)")
        .bind(json!(42))
        .execute(store)
        .await?;
    assert_eq!(
        query_scalar::<Value>("SELECT j FROM docs")
            .fetch_one(store)
            .await?,
        42
    );
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn a_cast_to_an_unknown_type_is_a_number_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let cases = [
        ("SELECT CAST(CAST($1 AS TIME) AS TEXT)", "03:04:05", "3"),
        (
            "SELECT CAST(CAST($1 AS TIMESTAMPTZ) AS TEXT)",
            "2027-01-04 03:04:05+00",
            "2027",
        ),
        (
            "SELECT CAST(CAST($1 AS UUID) AS TEXT)",
            "12345678-0000-0000-0000-000000000007",
            "12345678",
        ),
        ("SELECT CAST(CAST($1 AS JSON) AS TEXT)", r#"{"a": 1}"#, "0"),
        ("SELECT CAST(CAST($1 AS JSONB) AS TEXT)", r#"{"a": 1}"#, "0"),
    ];
    for (sql, text, number) in cases {
        let cast = query_scalar::<String>(sql).bind(text);
        assert_eq!(cast.fetch_one(store).await?, pick(store, number, text));
    }
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn division_by_zero_is_null_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let divide = query_scalar::<Option<i64>>("SELECT big / $1 FROM items");
    let result = divide.bind(0_i64).fetch_one(store).await;
    assert_only_on_sqlite(store, result, None, "division by zero");

    let divide = query_scalar::<Option<i64>>("SELECT big / NULLIF($1, 0) FROM items");
    assert_eq!(divide.bind(0_i64).fetch_one(store).await?, None);
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn an_integer_default_is_not_a_float_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["CREATE TABLE parcels (kilos DOUBLE PRECISION)"]).await?;
    let integer = || query_scalar::<f64>("SELECT COALESCE(SUM(kilos), 0) FROM parcels");
    let float = || query_scalar::<f64>("SELECT COALESCE(SUM(kilos), 0.0) FROM parcels");
    let expected = pick(store, Err("mismatched types"), Ok(0.0));
    assert_outcome(integer().fetch_one(store).await, expected);
    assert_outcome(float().fetch_one(store).await, Ok(0.0));

    run(store, &["INSERT INTO parcels VALUES (2)"]).await?;
    assert_outcome(integer().fetch_one(store).await, Ok(2.0));
    assert_outcome(float().fetch_one(store).await, Ok(2.0));
    Ok(())
}

#[alkstore_test::test(setup = create_item, locale = "en-US")]
async fn sqlite_allows_a_column_outside_group_by<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(store, &["INSERT INTO items (name, big) VALUES ('Rum', 1)"]).await?;
    let bare = query_scalar::<String>("SELECT name FROM items GROUP BY big");
    let groups = bare.fetch_all(store).await.map(|names| names.len());
    assert_only_on_sqlite(store, groups, 1, "must appear in the GROUP BY clause");

    let least = query_scalar::<String>("SELECT min(name) FROM items GROUP BY big");
    assert_eq!(least.fetch_all(store).await?, ["Rum"]);
    let grouped = query_scalar::<String>("SELECT name FROM items GROUP BY big, name ORDER BY name");
    assert_eq!(grouped.fetch_all(store).await?, ["Rum", "Tea"]);
    Ok(())
}
