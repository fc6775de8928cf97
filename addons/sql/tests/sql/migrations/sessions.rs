//! The session in which a file runs.

use std::pin::pin;

use super::*;

#[alkstore_test::test(engines(sqlite, postgres, SqliteOverPool, PostgresOverPool))]
async fn every_file_starts_from_a_clean_session<E: Engine>(db: TestDb<E>) -> Result<()> {
    let setting = match Dialect::of(db.store())? {
        Dialect::Sqlite => "PRAGMA ignore_check_constraints = ON",
        Dialect::Postgres => "SELECT pg_catalog.set_config('search_path', '', false)",
    };
    let dirty = format!("CREATE TEMP TABLE items (id BIGINT); {setting}");
    let mut all = vec![TABLES, &dirty, ADD_ITEM, &dirty];
    apply(db.store(), &all).await?;
    assert_eq!(count(db.store(), "items").await?, 4);
    all.extend([
        &dirty,
        "CREATE TABLE t (n INT CHECK (n > 0)); INSERT INTO t VALUES (0)",
    ]);
    assert_refused(db.store(), &all, &["6_file.sql", "constraint"]).await;
    Ok(())
}

/// Not polling the future looks the same to the server as a frozen process.
#[alkstore_test::test(engines(postgres))]
async fn a_frozen_process_loses_its_locks(db: TestDb) -> Result<()> {
    apply(db.store(), &[TABLES]).await?;
    // `pg_dump` begins its files with this setting.
    let alter = "SET idle_in_transaction_session_timeout = 0;
        ALTER TABLE items ADD n INT; SELECT pg_sleep(1)";
    let all = [TABLES, alter];
    let mut frozen = pin!(apply(db.store(), &all));
    let has_locked = async {
        let sleeping =
            "pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()";
        while count(db.store(), sleeping).await.unwrap() == 0 {
            sleep(SECOND / 50).await;
        }
    };
    tokio::select! {
        result = &mut frozen => panic!("it ended too early: {result:?}"),
        () = has_locked => {}
    }
    timeout(25 * SECOND, apply(&db.open().await?, &[TABLES, ADD_ITEM])).await??;
    frozen.await.unwrap_err();
    assert_eq!(count(db.store(), "items").await?, 4);
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn a_concurrent_index_outlasts_the_roles_timeouts(db: TestDb) -> Result<()> {
    let limit = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %1$I SET lock_timeout = 200;
        ALTER DATABASE %1$I SET statement_timeout = 900', current_database()); END $$";
    let mut writer = PgConnection::connect(db.url()).await?;
    apply(db.store(), &[TABLES, limit]).await?;
    sqlx::raw_sql("BEGIN; INSERT INTO items VALUES (1)")
        .execute(&mut writer)
        .await?;
    let commit = async {
        sleep(2 * SECOND).await;
        sqlx::raw_sql("COMMIT").execute(&mut writer).await.unwrap();
    };
    let all = [
        TABLES,
        limit,
        "-- no-transaction\nCREATE INDEX CONCURRENTLY i ON items (id)",
    ];
    Ok(tokio::join!(apply(db.store(), &all), commit).0?)
}
