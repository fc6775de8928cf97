//! Parameters and texts that sqlx alone gets wrong.

use alkstore::{Engine, SECOND};
use alkstore_sql::{query, query_as, query_scalar};
use alkstore_test::TestDb;
use anyhow::Result;
use tokio::time::timeout;

use crate::support::{create_tables, parents};

#[alkstore_test::test]
async fn one_text_takes_several_types<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut tx = db.store().begin_tx().await?;
    query("CREATE TABLE prices (n FLOAT8)")
        .execute(&mut tx)
        .await?;
    let insert = || query("INSERT INTO prices VALUES ($1); -- a comment");
    for statement in [
        insert().bind(10_i64),
        insert().bind(20.5),
        insert().bind(1_i32),
    ] {
        statement.execute(&mut tx).await?;
    }
    let all = query_scalar::<f64>("SELECT n FROM prices ORDER BY n");
    assert_eq!(all.fetch_all(&mut tx).await?, [1.0, 10.0, 20.5]);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn parameter_zero_is_refused<E: Engine>(db: TestDb<E>) -> Result<()> {
    for sql in [
        "SELECT 1 WHERE 1 IN ($0, $1)",
        "SELECT $00",
        "SELECT $0::int",
        "INSERT INTO parents VALUES ($0)",
    ] {
        let result = timeout(20 * SECOND, query(sql).bind(1).execute(db.store())).await?;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("no parameter $0"), "{sql}: {error}");
    }
    let harmless = query_as::<(String, i64)>("SELECT '$0' AS a$0, $01 -- $0").bind(7_i64);
    assert_eq!(harmless.fetch_one(db.store()).await?, ("$0".to_owned(), 7));
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_byte_order_mark_is_skipped<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (store, other) = (db.store(), db.open().await?);
    query("\u{feff}INSERT INTO parents VALUES (1)")
        .execute(store)
        .await?;
    let select = || query_scalar::<i64>("\u{feff}SELECT * FROM parents").fetch_all(store);
    assert_eq!(select().await?, [1]);
    query("ALTER TABLE parents ADD n BIGINT")
        .execute(&other)
        .await?;
    assert_eq!(timeout(20 * SECOND, select()).await??, [1]);
    assert_eq!(parents(store).await?, [1]);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_forgotten_bind_is_refused<E: Engine>(db: TestDb<E>) -> Result<()> {
    for sql in [
        "INSERT INTO parents VALUES ($1), ($2)",
        "INSERT INTO parents VALUES (?), (?)",
        "INSERT INTO parents VALUES (?2)",
    ] {
        query(sql)
            .bind(1_i64)
            .execute(db.store())
            .await
            .unwrap_err();
    }
    let quoted = query("INSERT INTO parents SELECT $1 WHERE '$2?' <> '' -- $3?");
    quoted.bind(7_i64).execute(db.store()).await?;
    assert_eq!(parents(db.store()).await?, [7]);
    Ok(())
}

/// SQLite would store it as `NULL`.
#[alkstore_test::test(engines(sqlite))]
async fn nan_is_refused_on_sqlite(db: TestDb) -> Result<()> {
    let select = || query_scalar::<Option<f64>>("SELECT $1");
    for query in [select().bind(f64::NAN), select().bind(Some(-f32::NAN))] {
        let error = query.fetch_one(db.store()).await.unwrap_err();
        assert!(error.to_string().contains("NaN"), "{error}");
    }
    for value in [None, Some(f64::INFINITY)] {
        assert_eq!(select().bind(value).fetch_one(db.store()).await?, value);
    }
    Ok(())
}
