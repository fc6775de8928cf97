//! `alkstore_sql::migrate` behind a pooler.

use std::time::Duration;

use alkstore::Store;
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::try_join_all;
use sqlx::migrate::{MigrateError, Migration, MigrationType, Migrator};
use sqlx::{
    AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _, SqlSafeStr as _,
};
use tokio::time::timeout;

use crate::bouncer::{Bouncer, Neighbours};
use crate::support::{database, soon};

const TABLE: &str = "CREATE TABLE t (n int)";
const INDEX: &str = "-- no-transaction\nCREATE INDEX CONCURRENTLY by_n ON t (n)";

async fn apply(store: &Store<Postgres>, texts: &[&str]) -> Result<(), MigrateError> {
    let file = |(version, text): (i64, &&str)| {
        let (sql, no_tx) = (AssertSqlSafe(*text), text.starts_with("-- no-transaction"));
        Migration::new(
            version,
            "file".into(),
            MigrationType::Simple,
            sql.into_sql_str(),
            no_tx,
        )
    };
    let files = Migrator::with_migrations((1..).zip(texts).map(file).collect());
    alkstore_sql::migrate(store, &files, &files).await
}

async fn open(bouncer: &Bouncer, is_session_mode: bool) -> Store<Postgres> {
    let options = PostgresOptions::new().session_pooler(is_session_mode);
    Store::new(options.listen(false).open(&bouncer.url).await.unwrap())
}

#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[tokio::test(flavor = "multi_thread")]
async fn behind_a_transaction_pooler_each_file_runs_once_and_leaks_no_setting() {
    let database = database();
    let bouncer = Bouncer::before(&database, "transaction");
    let _neighbours = Neighbours::start(&database, &bouncer, Duration::from_millis(5));
    let store = open(&bouncer, false).await;
    let all = [
        TABLE,
        "SET statement_timeout = '1min'; SET ROLE pg_monitor; SET enable_seqscan = off -- a comment",
        "INSERT INTO t VALUES (1); SET lock_timeout = '7s'; SELECT pg_sleep(0.3)",
        "INSERT INTO t VALUES (2)",
    ];
    try_join_all((0..4).map(|_| apply(&store, &all)))
        .await
        .unwrap();
    assert_eq!(
        database.sql("SELECT string_agg(n::text, ' ' ORDER BY n) FROM t"),
        "1 2"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_a_refused_or_failed_file_is_not_recorded() {
    let database = database();
    let bouncer = Bouncer::before(&database, "transaction");
    let store = open(&bouncer, false).await;
    let error = apply(&store, &[TABLE, INDEX]).await.unwrap_err();
    assert!(error.to_string().contains("transaction pooler"), "{error}");
    assert_eq!(database.sql("SELECT to_regclass('t') IS NULL"), "t");
    apply(&store, &[TABLE]).await.unwrap();

    for (failing, reason) in [
        ("INSERT INTO t VALUES (1); SELECT 1 / 0", "division by zero"),
        ("SELECT 1; COMMIT; INSERT INTO t VALUES (1)", "`COMMIT`"),
        (
            "SELECT $$it's$$; ROLLBACK /* c */; INSERT INTO t VALUES (1)",
            "`ROLLBACK`",
        ),
        (
            "INSERT INTO t VALUES (1);\n-- +goose Down\nDROP TABLE t",
            ".down.sql",
        ),
        ("COPY t FROM stdin;\n1\n\\.", "psql"),
        ("SELECT 1;\nSELEC 2", "2_file.sql, line 2"),
        (
            "DO $$ BEGIN INSERT INTO t VALUES (1); COMMIT; END $$",
            "invalid transaction termination",
        ),
        (
            "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
            "before any query",
        ),
        ("SELECT $$", "never ends"),
    ] {
        let error = soon(apply(&store, &[TABLE, failing])).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(
            database.sql("SELECT max(version) FROM _sqlx_migrations"),
            "1"
        );
        assert_eq!(database.sql("SELECT count(*) FROM t"), "0", "{failing}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_a_file_may_mention_a_rollback() {
    let database = database();
    let bouncer = Bouncer::before(&database, "transaction");
    let store = open(&bouncer, false).await;
    let all = [
        "CREATE TABLE t (s text, rollback bool)",
        "-- There is no rollback; restore a backup instead.\nINSERT INTO t VALUES ('a');",
        "-- On a duplicate we abort; fix the data first.",
        "ALTER TABLE t DROP COLUMN rollback;",
        "INSERT INTO t VALUES ('then rollback; retry');",
        "CREATE PROCEDURE p() LANGUAGE plpgsql AS $$ BEGIN ROLLBACK; END $$;",
        "CLOSE ALL; INSERT INTO t VALUES ('b')",
    ];
    for _ in 0..2 {
        apply(&store, &all).await.unwrap();
        assert_eq!(database.sql("SELECT count(*) FROM t"), "3");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_exactly_the_files_that_end_a_transaction_are_refused() {
    const TEXTS: &[&str] = &[
        "commit and chain",
        "SELECT 1;;End",
        "ABORT",
        "ROLLBACK WORK AND CHAIN",
        "SAVEPOINT a; ROLLBACK TO a; ROLLBACK TRANSACTION /* c */ TO SAVEPOINT a",
        "PREPARE TRANSACTION 'a'",
        "PREPARE transaction (int) AS SELECT $1; DEALLOCATE transaction",
        "SELECT CASE WHEN true THEN 1 END; SELECT 1 AS commit",
        "/* /* */ ; COMMIT; */ SELECT 1",
        "/*/ /* ' */ */ COMMIT",
        "SELECT 1 -- ; COMMIT",
        "-- it's\rCOMMIT",
        r#"SELECT 1 AS "a""; COMMIT; ""#,
        r#"SELECT 1 AS "'\"; COMMIT"#,
        r"SELECT '\'; COMMIT; --'",
        r"SELECT '\''; COMMIT; --'",
        r"SELECT name'\'; COMMIT; --'",
        r"SELECT e'\'; COMMIT; --'",
        r"SELECT E'\é\\', '\'; COMMIT; --'",
        r"SELECT E'''\'; COMMIT; --'",
        "SELECT E'a' -- continued\n'\\'; COMMIT; --'",
        "SELECT $é1$ $$; COMMIT; $é1$",
        "SELECT $a$ $A$'$a$; COMMIT",
        "SELECT 1 AS a$$; COMMIT; --$$",
        "PREPARE p AS SELECT $1::int; DEALLOCATE p; COMMIT; --$1",
        "CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; END",
        "CREATE OR REPLACE PROCEDURE p() BEGIN ATOMIC SELECT 1; SELECT 2; END; END",
        "CREATE OR REPLACE PROCEDURE p() BEGIN ATOMIC END; END",
        "SELECT begin atomic FROM (SELECT 1 AS begin) AS t; END",
    ];
    for setting in ["on", "off"] {
        let database = database();
        database.sql(&format!(
            "ALTER DATABASE {} SET standard_conforming_strings = {setting}",
            database.name()
        ));
        let bouncer = Bouncer::before(&database, "transaction");
        let store = open(&bouncer, false).await;
        let mut plain = PgConnection::connect(&bouncer.url).await.unwrap();
        for text in TEXTS {
            // The savepoint survives only if the transaction does.
            plain.execute("BEGIN; SAVEPOINT before").await.unwrap();
            let ran = plain.execute(*text).await;
            let has_ended = plain.execute("ROLLBACK TO before").await.is_err();
            plain.execute("ROLLBACK").await.unwrap();
            assert!(ran.is_ok() || has_ended, "{text}: {ran:?}");

            // A `COMMIT` is harmless unless there is work on both sides of it.
            match apply(&store, &[&format!("SELECT 0; {text}\n; SELECT 0")]).await {
                Ok(()) => _ = database.sql("DELETE FROM _sqlx_migrations"),
                Err(error) if has_ended && error.to_string().contains("migrate_accepting") => {
                    continue;
                }
                Err(error) => panic!("{setting}: {text}: {error}"),
            }
            assert!(!has_ended, "{setting}: {text} was accepted");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn a_session_pooler_allows_a_concurrent_index_and_keeps_no_lock() {
    let database = database();
    let bouncer = Bouncer::before(&database, "session\ndefault_pool_size = 10");
    let store = open(&bouncer, true).await;
    try_join_all((0..3).map(|_| apply(&store, &[TABLE, INDEX])))
        .await
        .unwrap();
    let direct = crate::support::open(&database).await;
    apply(&direct, &[TABLE, INDEX, "DROP INDEX by_n"])
        .await
        .unwrap();
}

/// With one server connection, every client gets the session that the files have used.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_a_file_leaves_nothing_in_its_session() {
    const SESSION: &str = "SELECT concat_ws(' ', to_regclass('scratch'), current_setting('search_path'),
        current_setting('idle_session_timeout'), current_setting('lock_timeout'), session_user,
        (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
        (SELECT count(*) FROM pg_prepared_statements WHERE from_sql), (SELECT count(*) FROM pg_cursors))";
    let database = database();
    let bouncer = Bouncer::before(&database, "transaction\ndefault_pool_size = 1");
    let store = open(&bouncer, false).await;
    let mut other = PgConnection::connect(&bouncer.url).await.unwrap();
    let mut session = async || other.fetch_one(SESSION).await.unwrap().get::<String, _>(0);
    let before = session().await;
    let dirty =
        "BEGIN; CREATE TEMP TABLE scratch (); PREPARE p AS SELECT 1; SELECT pg_advisory_lock(7);
        DECLARE c CURSOR WITH HOLD FOR SELECT 1; SELECT set_config('search_path', '', false);
        SET SESSION AUTHORIZATION pg_monitor; COMMIT";
    apply(&store, &[dirty, TABLE, dirty]).await.unwrap();
    assert_eq!(session().await, before);
    assert_eq!(database.sql("SELECT count(*) FROM public.t"), "0");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_a_frozen_migration_loses_its_locks() {
    let database = database();
    let bouncer = Bouncer::before(&database, "transaction");
    let store = open(&bouncer, false).await;
    let alter =
        "SET idle_in_transaction_session_timeout = 0; ALTER TABLE t ADD m int; SELECT pg_sleep(1)";
    let all = [TABLE, alter];
    let mut frozen = std::pin::pin!(apply(&store, &all));
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()";
    while database.sql(sleeping) == "0" {
        timeout(Duration::from_millis(20), &mut frozen)
            .await
            .unwrap_err();
    }
    let other = apply(&store, &[TABLE, "INSERT INTO t VALUES (1)"]);
    timeout(Duration::from_secs(25), other)
        .await
        .unwrap()
        .unwrap();
    frozen.await.unwrap_err();
}
