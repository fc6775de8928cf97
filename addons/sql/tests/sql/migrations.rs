//! The application's migrations. The tests with a pooler are in `engine-pg/tests`.

mod foreign_keys;
mod history;
mod postgres;
mod processes;
mod refusals;
mod search;
mod sessions;
mod sizes;
mod sqlite;

use alkstore::testing::Clock;
use alkstore::{Engine, SECOND, Store};
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_sql::{Connection, Dialect, connection, migrate, query, query_scalar};
use alkstore_test::{BoxError, TestDb, TestEngine};
use anyhow::Result;
use futures::future::try_join_all;
use sqlx::migrate::{MigrateError, Migration, MigrationType, Migrator};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, SqlSafeStr as _, SqliteConnection};
use tokio::time::{sleep, timeout};

use crate::support::SqliteOverPool;

const TABLES: &str = "CREATE TABLE orders (id BIGINT PRIMARY KEY, cents BIGINT NOT NULL);
    CREATE TABLE items (id BIGINT REFERENCES orders ON DELETE CASCADE);
    CREATE TABLE notes (id BIGINT REFERENCES orders ON DELETE SET NULL);
    INSERT INTO orders VALUES (1, 1), (2, 2);
    INSERT INTO items VALUES (1), (1), (2);
    INSERT INTO notes VALUES (1);";
const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
const ADD_ITEM: &str = "INSERT INTO items VALUES (1)";

struct PostgresOverPool;

impl TestEngine for PostgresOverPool {
    type Engine = Postgres;
    type Database = <Postgres as TestEngine>::Database;

    async fn create_database() -> Result<(Self::Database, String), BoxError> {
        Postgres::create_database().await
    }

    async fn open(_: &Self::Database, url: &str, clock: &Clock) -> alkstore::Result<Postgres> {
        let pool = sqlx::postgres::PgPoolOptions::new().max_connections(2);
        let pool = pool.connect(url).await.unwrap();
        PostgresOptions::new().clock(clock).over_pool(pool).await
    }
}

/// Numbers the files from 1.
fn files(texts: &[&str]) -> Migrator {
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
    Migrator::with_migrations((1..).zip(texts).map(file).collect())
}

async fn apply<E: Engine>(store: &Store<E>, texts: &[&str]) -> Result<(), MigrateError> {
    migrate(store, &files(texts), &files(texts)).await
}

/// Asserts that applying these files fails with an error that has all of `parts`.
async fn assert_refused<E: Engine>(store: &Store<E>, texts: &[&str], parts: &[&str]) {
    let result = timeout(30 * SECOND, apply(store, texts)).await;
    let Ok(Err(error)) = result else {
        panic!("{:?} wasn't refused: {result:?}", texts.last());
    };
    let error = format!("{:#}", anyhow::Error::from(error));
    assert!(
        parts.iter().all(|part| error.contains(part)),
        "{parts:?}: {error}"
    );
}

async fn count<E: Engine>(store: &Store<E>, rows: &str) -> sqlx::Result<i64> {
    let select = AssertSqlSafe(format!("SELECT count(*) FROM {rows}"));
    query_scalar(select).fetch_one(store).await
}

#[alkstore_test::test(engines(sqlite, postgres, SqliteOverPool, PostgresOverPool))]
async fn instances_that_start_together_apply_each_file_once<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    let mut all = vec![
        TABLES,
        ADD_ITEM,
        "-- no-transaction\nINSERT INTO notes VALUES (2)",
    ];
    all.extend(match Dialect::of(db.store())? {
        Dialect::Sqlite => vec![sqlite::REBUILD, "-- no-transaction\nVACUUM"],
        Dialect::Postgres => vec![
            "SELECT pg_sleep(0.3); CREATE TYPE mood AS ENUM ('a')",
            "ALTER TYPE mood ADD VALUE 'b'",
            "CREATE TABLE moods (m mood DEFAULT 'b')",
            "-- no-transaction\nCREATE INDEX CONCURRENTLY by_id ON items (id)",
            "BEGIN; CREATE TABLE own (); SELECT pg_sleep(0.2); COMMIT",
        ],
    });
    let stores = try_join_all((0..4).map(|_| db.open())).await?;
    try_join_all(stores.iter().map(|store| apply(store, &all))).await?;
    assert_eq!(count(db.store(), "items").await?, 4);
    assert_eq!(count(db.store(), "notes").await?, 2);
    Ok(())
}

#[alkstore_test::test]
async fn an_edited_file_is_refused_and_an_unknown_one_is_ignored<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    apply(db.store(), &[TABLES, ADD_ITEM]).await?;
    apply(db.store(), &[TABLES]).await?;
    let edited = apply(db.store(), &[TABLES, "SELECT 1", ADD_ITEM]).await;
    assert!(
        matches!(edited, Err(MigrateError::VersionMismatch(2))),
        "{edited:?}"
    );
    assert_eq!(count(db.store(), "items").await?, 4);
    db.store().close().await;
    let closed = apply(db.store(), &[TABLES]).await.unwrap_err();
    assert!(closed.to_string().contains("closed"), "{closed}");
    Ok(())
}

#[alkstore_test::test]
async fn a_failed_file_is_rolled_back_and_earlier_ones_stay<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    for failing in [
        "DELETE FROM items; CREATE TABEL t",
        "DELETE FROM items;\0 SELECT 1",
        "DELETE FROM items; INSERT INTO items VALUES (9)",
    ] {
        apply(db.store(), &[TABLES]).await?;
        let failed = apply(db.store(), &[TABLES, failing]).await;
        assert!(
            matches!(failed, Err(MigrateError::ExecuteMigration(_, 2))),
            "{failed:?}"
        );
        assert_eq!(count(db.store(), "items").await?, 3);
    }
    apply(
        &db.open().await?,
        &[TABLES, "\u{feff}INSERT INTO items VALUES (1)"],
    )
    .await?;
    assert_eq!(count(db.store(), "items").await?, 4);
    Ok(())
}

async fn run_sqlx<E: Engine>(db: &TestDb<E>, migrator: &Migrator) -> Result<()> {
    match Dialect::of(db.store())? {
        Dialect::Sqlite => {
            migrator
                .run(&mut SqliteConnection::connect(db.url()).await?)
                .await?
        }
        Dialect::Postgres => {
            migrator
                .run(&mut PgConnection::connect(db.url()).await?)
                .await?
        }
    }
    Ok(())
}

#[alkstore_test::test]
async fn it_alternates_with_sqlx_and_with_the_former_recipe<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    let all = [TABLES, ADD_ITEM, ADD_ITEM, ADD_ITEM];
    let mut recipe = files(&all[..1]);
    recipe.set_locking(false).set_ignore_missing(true);
    let mut tx = db.store().begin_tx().await?;
    match connection(&mut tx)? {
        Connection::Sqlite(sqlite) => recipe.run(sqlite).await?,
        Connection::Postgres(postgres) => recipe.run(postgres).await?,
    }
    tx.commit().await?;
    apply(db.store(), &all[..2]).await?;
    run_sqlx(&db, &files(&all[..3])).await?;
    apply(db.store(), &all).await?;
    run_sqlx(&db, &files(&all)).await?;
    assert_eq!(count(db.store(), "items").await?, 6);
    Ok(())
}

/// We read these settings from fields that sqlx hides, and so may change.
#[alkstore_test::test]
async fn a_migrators_table_and_schema_are_used<E: Engine>(db: TestDb<E>) -> Result<()> {
    let mut migrator = files(&[TABLES]);
    let table = match Dialect::of(db.store())? {
        Dialect::Sqlite => "applied",
        Dialect::Postgres => {
            migrator.create_schema("app");
            "app.applied"
        }
    };
    migrator.dangerous_set_table_name(table);
    migrate(db.store(), &migrator, &migrator).await?;
    run_sqlx(&db, &migrator).await?;
    assert_eq!(count(db.store(), table).await?, 1);
    count(db.store(), "_sqlx_migrations").await.unwrap_err();
    Ok(())
}

#[alkstore_test::test(engines(sqlite, postgres, SqliteOverPool, PostgresOverPool))]
async fn the_store_sees_the_new_schema<E: Engine>(db: TestDb<E>) -> Result<()> {
    let store = db.store();
    let all = [
        "CREATE TABLE t (a BIGINT)",
        "ALTER TABLE t ADD b BIGINT; CREATE UNIQUE INDEX one_a ON t (a)",
    ];
    apply(store, &all[..1]).await?;
    query("INSERT INTO t VALUES (1)").execute(store).await?;
    query("SELECT * FROM t").execute(store).await?;
    apply(store, &all).await?;
    let upsert = query("INSERT INTO t VALUES (1, 2) ON CONFLICT (a) DO UPDATE SET b = 2");
    upsert.execute(store).await?;
    let select = alkstore_sql::query_as::<(i64, i64)>("SELECT * FROM t");
    assert_eq!(select.fetch_all(store).await?, [(1, 2)]);
    Ok(())
}

#[alkstore_test::test(engines(sqlite, postgres, SqliteOverPool, PostgresOverPool))]
async fn the_previous_release_starts_during_a_file_that_is_then_dropped<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    apply(db.store(), &[TABLES]).await?;
    let slow = match Dialect::of(db.store())? {
        Dialect::Sqlite => &format!("DELETE FROM items; {ENDLESS}; DELETE FROM notes"),
        Dialect::Postgres => "DELETE FROM items; SELECT pg_sleep(5); DELETE FROM notes",
    };
    let all = [TABLES, slow];
    let previous = async {
        sleep(SECOND / 2).await;
        anyhow::Ok(apply(&db.open().await?, &[TABLES]).await?)
    };
    tokio::select! {
        result = apply(db.store(), &all) => panic!("the slow file ended first: {result:?}"),
        result = previous => result?,
    }
    timeout(30 * SECOND, apply(db.store(), &[TABLES, ADD_ITEM])).await??;
    assert_eq!(count(db.store(), "items").await?, 4);
    assert_eq!(count(db.store(), "notes").await?, 1);
    Ok(())
}

#[alkstore_test::test]
async fn two_files_with_one_number_are_refused<E: Engine>(db: TestDb<E>) -> Result<()> {
    let (one, other) = (
        files(&[TABLES, ADD_ITEM]),
        files(&[TABLES, "DELETE FROM items"]),
    );
    let merged = one.iter().chain(other.iter().skip(1));
    let merged = Migrator::with_migrations(merged.cloned().collect());
    let error = migrate(db.store(), &merged, &merged).await.unwrap_err();
    assert!(
        error.to_string().contains("two files have this number"),
        "{error}"
    );
    count(db.store(), "items").await.unwrap_err();
    Ok(())
}
