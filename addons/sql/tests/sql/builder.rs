//! Lists and many rows.

use alkstore::{Engine, Store, Tx};
use alkstore_sql::{Connection, Parameter, QueryBuilder, connection, query};
use alkstore_test::TestDb;
use anyhow::Result;
use sqlx::{AssertSqlSafe, Connection as _, Error};

use crate::support::{create_tables, parents};

/// The table has one row with the value, and one with `NULL`.
async fn check_lists<'t, E, T>(store: &Store<E>, column: &str, value: T) -> Result<()>
where
    E: Engine,
    T: Parameter<'t> + Clone + 't,
{
    query("DROP TABLE IF EXISTS t").execute(store).await?;
    let create = format!("CREATE TABLE t (n BIGINT, v {column})");
    query(AssertSqlSafe(create)).execute(store).await?;
    let mut insert = QueryBuilder::new("INSERT INTO t");
    insert.push_values([1_i64, 2], |mut row, n| match n {
        1 => _ = row.push_bind(n).push_bind(value.clone()),
        _ => _ = row.push_bind(n).push("NULL"),
    });
    assert_eq!(insert.build().execute(store).await?, 2);
    let cases: [(_, _, &[i64]); 4] = [
        ("IN", 0, &[]),
        ("NOT IN", 0, &[1, 2]),
        ("IN", 2, &[1]),
        ("NOT IN", 2, &[]),
    ];
    for (operator, length, expected) in cases {
        let mut select = QueryBuilder::new(format!("SELECT n FROM t WHERE v {operator} "));
        select.push_list(vec![value.clone(); length]);
        select
            .push(" AND 7 = ")
            .push_bind(7_i64)
            .push(" ORDER BY n");
        let found: Vec<i64> = select.build_query_scalar().fetch_all(store).await?;
        assert_eq!(found, expected, "{column} {operator} {length}");
    }
    Ok(())
}

#[alkstore_test::test]
async fn a_list_may_be_empty<E: Engine>(db: TestDb<E>) -> Result<()> {
    check_lists(db.store(), "INTEGER", &1_i64).await?;
    check_lists(db.store(), "VARCHAR(9)", "it's ? $0").await?;
    check_lists(db.store(), "FLOAT8", 0.5).await?;
    check_lists(db.store(), "BOOLEAN", true).await?;
    check_lists(db.store(), "BYTEA", vec![1_u8]).await?;
    check_lists(db.store(), "BIGINT", Some(1_i64)).await
}

fn assert_refused(result: sqlx::Result<u64>, reason: &str) {
    let is_refused = matches!(&result, Err(Error::InvalidArgument(text)) if text.contains(reason));
    assert!(is_refused, "{result:?}");
}

#[alkstore_test::test]
async fn both_databases_refuse_alike<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut tx = db.store().begin_tx().await?;
    query("CREATE TABLE t (a BIGINT, b BIGINT)")
        .execute(&mut tx)
        .await?;
    let insert = |rows: i64| {
        let mut insert = QueryBuilder::new("INSERT INTO t");
        insert.push_values(0..rows, |mut row, n| _ = row.push_bind(n).push_bind(-n));
        insert
    };
    assert_refused(
        insert(16_384).build().execute(&mut tx).await,
        "the limit is 32766",
    );
    assert_refused(insert(0).build().execute(&mut tx).await, "no rows");
    let mut largest = insert(16_383);
    assert_eq!(largest.build().execute(&mut tx).await?, 16_383);
    assert_refused(
        largest.push("SELECT 1").build().execute(&mut tx).await,
        "already been built",
    );

    // No refusal has aborted the transaction.
    let mut select = QueryBuilder::new("SELECT max(a), min(b) FROM t WHERE a IN ");
    let select = select
        .push_list(0..32_766_i64)
        .build_query_as::<(i64, i64)>();
    assert_eq!(select.fetch_one(&mut tx).await?, (16_382, -16_382));
    Ok(())
}

fn cached_statements<E: Engine>(tx: &mut Tx<E>) -> Result<usize> {
    Ok(match connection(tx)? {
        Connection::Sqlite(sqlite) => sqlite.cached_statements_size(),
        Connection::Postgres(postgres) => postgres.cached_statements_size(),
    })
}

#[alkstore_test::test]
async fn built_statements_are_not_cached<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut tx = db.store().begin_tx().await?;
    let before = cached_statements(&mut tx)?;
    for length in 0..20_i64 {
        let mut select = QueryBuilder::new("SELECT 1 IN ");
        select.push_list(0..length).build().execute(&mut tx).await?;
    }
    assert_eq!(cached_statements(&mut tx)?, before);
    Ok(())
}

#[alkstore_test::test(setup = create_tables)]
async fn a_rows_value_can_be_an_expression<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut insert = QueryBuilder::new("INSERT INTO parents");
    insert.push_values(["1", "2"], |mut row, id| {
        row.push("CAST(")
            .push_bind_unseparated(id)
            .push_unseparated(" AS BIGINT)");
    });
    insert.build().execute(db.store()).await?;
    assert_eq!(parents(db.store()).await?, [1, 2]);
    Ok(())
}
