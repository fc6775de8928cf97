//! Locks, settings and concurrent indexes.

use super::*;

#[alkstore_test::test(engines(postgres))]
async fn it_waits_for_sqlxs_lock(db: TestDb) -> Result<()> {
    let mut theirs = PgConnection::connect(db.url()).await?;
    sqlx::migrate::Migrate::lock(&mut theirs).await?;
    timeout(SECOND, apply(db.store(), &[TABLES]))
        .await
        .unwrap_err();
    theirs.close().await?;
    Ok(apply(db.store(), &[TABLES]).await?)
}

#[alkstore_test::test(engines(postgres))]
async fn a_file_with_an_invalid_index_is_never_recorded(db: TestDb) -> Result<()> {
    let long = "n".repeat(70);
    for (name, shown) in [
        ("One", "one"),
        ("\"by item\"", "\"by item\""),
        (&long, &long[..63]),
    ] {
        let store = db.store();
        let index = format!(
            "-- no-transaction\nCREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS {name} ON items(id)"
        );
        let all = [TABLES, &index];
        let drop_index = format!("DROP INDEX CONCURRENTLY {shown}");
        let error = apply(store, &all).await.unwrap_err().to_string();
        assert!(
            error.contains("could not create") && error.contains(&drop_index),
            "{error}"
        );

        query("DELETE FROM items").execute(store).await?;
        let error = apply(store, &all).await.unwrap_err().to_string();
        assert!(error.contains(&drop_index), "{error}");
        assert_eq!(count(store, "_sqlx_migrations").await?, 1);

        let mut direct = PgConnection::connect(db.url()).await?;
        sqlx::raw_sql(AssertSqlSafe(drop_index))
            .execute(&mut direct)
            .await?;
        apply(store, &all).await?;
        let reset = "DROP TABLE items, notes, orders, _sqlx_migrations";
        query(reset).execute(store).await?;
    }
    Ok(())
}

#[alkstore_test::test(engines(postgres, PostgresOverPool))]
async fn no_pool_keeps_a_files_settings<E: Engine>(db: TestDb<E>) -> Result<()> {
    apply(db.store(), &["SET work_mem = '77MB'"]).await?;
    for mut tx in try_join_all((0..2).map(|_| db.store().begin_tx())).await? {
        let found: String = query_scalar("SHOW work_mem").fetch_one(&mut tx).await?;
        assert_ne!(found, "77MB");
    }
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn only_the_wait_for_a_lock_is_limited(db: TestDb) -> Result<()> {
    let impatient = PostgresOptions::new().operation_timeout(2 * SECOND);
    let store = Store::new(impatient.open(db.url()).await?);
    let slow = format!("{TABLES} SELECT pg_sleep(3)");
    apply(&store, &[&slow]).await?;

    let mut reader = db.store().begin_tx().await?;
    query("SELECT FROM items").execute(&mut reader).await?;
    let alter = "ALTER TABLE items ADD n INT";
    for file in [alter, &format!("COMMIT; {alter}")] {
        let error = timeout(20 * SECOND, apply(&store, &[&slow, file]))
            .await?
            .unwrap_err();
        assert!(error.to_string().contains("lock timeout"), "{error}");
    }

    let patient = format!("SET lock_timeout = 0; {alter}");
    let release = async {
        sleep(3 * SECOND).await;
        drop(reader);
    };
    let all = [&*slow, &patient];
    Ok(tokio::join!(apply(&store, &all), release).0?)
}

#[alkstore_test::test(engines(postgres))]
async fn a_file_may_choose_its_isolation_level(db: TestDb) -> Result<()> {
    let file = format!("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; {TABLES}");
    apply(db.store(), &[&file]).await?;
    assert_eq!(count(db.store(), "items").await?, 3);
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn another_schemas_invalid_index_blocks_nothing(db: TestDb) -> Result<()> {
    let other = "CREATE SCHEMA other; CREATE TABLE other.t AS VALUES (1), (1)";
    let failing =
        "-- no-transaction\nCREATE UNIQUE INDEX CONCURRENTLY one/* id */ ON other.t (column1)";
    let error = apply(db.store(), &[other, failing]).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("DROP INDEX CONCURRENTLY other.one"),
        "{error}"
    );
    Ok(apply(
        db.store(),
        &[other, TABLES, "CREATE INDEX one ON items (id)"],
    )
    .await?)
}

#[alkstore_test::test(engines(postgres))]
async fn a_file_has_no_transaction_timeout(db: TestDb) -> Result<()> {
    let limit = "DO $$ BEGIN IF current_setting('transaction_timeout', true) IS NOT NULL THEN
        EXECUTE format('ALTER DATABASE %I SET transaction_timeout = 600000', current_database()); END IF; END $$";
    let seen = "CREATE TABLE seen AS SELECT FROM pg_settings WHERE name = 'transaction_timeout' AND setting <> '0'";
    apply(db.store(), &[limit, seen]).await?;
    assert_eq!(count(db.store(), "seen").await?, 0);
    Ok(())
}
