//! SQLite for the contract matrix: a file in a folder of its own.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use alkstore::testing::Clock;
use alkstore::{Error, Result, Store};
use alkstore_contract_tests::sql::{SqlCall, SqlValue};
use alkstore_contract_tests::{Body, Extension, Harness};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use sqlx::{Connection as _, SqliteConnection, SqlitePool};
use tokio::sync::OnceCell;

use super::support::{Files, short_timeout};

/// Set this variable to `polling` to detect commits as macOS and Windows do.
const MODE: &str = "ALKSTORE_TEST_SQLITE_MODE";

/// The tables whose rows outlive jobs. Any other counts as bookkeeping.
const LASTING: &str = "consumer_failures cancelled_jobs death_notices done_jobs events jobs last_job meta offsets policies queue_activity \
    streams topics worker_activity";

/// A database file and the application's own pool on it.
pub(crate) struct SqliteHarness {
    files: Files,
    clock: Arc<AtomicI64>,
    pool: SqlitePool,
}

impl SqliteHarness {
    /// Returns the path of the database.
    #[cfg(unix)]
    pub(crate) fn database(&self) -> String {
        self.files.database()
    }

    async fn open_with(&self, options: SqliteOptions) -> Store<Sqlite> {
        self.open_as_is(
            options.clock(&alkstore::testing::Clock::from_offset(Arc::clone(
                &self.clock,
            ))),
        )
        .await
    }

    async fn open_as_is(&self, options: SqliteOptions) -> Store<Sqlite> {
        let options = match std::env::var(MODE).as_deref() {
            Err(_) => options,
            Ok("polling") => options.__without_file_events(),
            Ok(other) => panic!("{MODE} has no mode `{other}`"),
        };
        self.files.open_with(options).await
    }
}

/// The bytes of a database with the business table. It is migrated once, which takes longer than most cases.
static MIGRATED: OnceCell<Vec<u8>> = OnceCell::const_new();

async fn migrated() -> Vec<u8> {
    let files = Files::new();
    files.open().await.close().await;
    let pool = files.pool().await;
    sqlx::raw_sql("CREATE TABLE business (key TEXT PRIMARY KEY); PRAGMA wal_checkpoint(TRUNCATE)")
        .execute(&pool)
        .await
        .expect("a business table");
    pool.close().await;
    std::fs::read(files.database()).expect("the database can be read")
}

impl Harness for SqliteHarness {
    type Engine = Sqlite;

    async fn new() -> Self {
        let files = Files::new();
        std::fs::write(files.database(), MIGRATED.get_or_init(migrated).await).expect("a copy");
        let pool = files.pool().await;
        Self {
            files,
            clock: Arc::default(),
            pool,
        }
    }

    async fn open(&self) -> Store<Sqlite> {
        self.open_with(SqliteOptions::new()).await
    }

    async fn open_with_short_timeout(&self) -> Store<Sqlite> {
        self.open_with(short_timeout()).await
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<Sqlite> {
        self.open_as_is(SqliteOptions::new().clock(clock)).await
    }

    fn has(&self, _: Extension) -> bool {
        true
    }

    fn advance(&self, seconds: i64) {
        self.clock.fetch_add(seconds, Ordering::SeqCst);
    }

    fn clock(&self) -> Clock {
        Clock::from_offset(Arc::clone(&self.clock))
    }

    async fn insert_row(connection: &mut SqliteConnection, key: &str) -> Result<()> {
        sqlx::query("INSERT INTO business (key) VALUES (?)")
            .bind(key)
            .execute(connection)
            .await
            .map(|_| ())
            .map_err(failed)
    }

    async fn apply_command(
        connection: &mut SqliteConnection,
        statement: &str,
        command: &str,
    ) -> Result<()> {
        let apply = sqlx::query(sqlx::AssertSqlSafe(statement)).bind(command);
        apply.execute(connection).await.map(drop).map_err(failed)
    }

    async fn call_sql(connection: &mut SqliteConnection, call: &SqlCall) -> Result<()> {
        let names = Vec::from_iter(call.arguments.keys().copied());
        let text = format!(
            "INSERT INTO alkstore_{} ({}) VALUES ({})",
            call.function,
            names.join(", "),
            vec!["?"; names.len()].join(", ")
        );
        let mut query = sqlx::query(sqlx::AssertSqlSafe(text));
        for value in call.arguments.values() {
            query = match value {
                SqlValue::Text(text) => query.bind(text),
                SqlValue::Integer(integer) => query.bind(integer),
                SqlValue::Boolean(boolean) => query.bind(boolean),
                other => panic!("{other:?} cannot be bound"),
            };
        }
        query.execute(connection).await.map(drop).map_err(failed)
    }

    async fn bookkeeping(&self) -> Vec<(String, i64)> {
        let tables = "SELECT substr(name, 12) FROM sqlite_schema WHERE type = 'table' AND name GLOB '__alkstore_*'";
        let tables = sqlx::query_scalar::<_, String>(tables).fetch_all(&self.pool);
        let mut counts = Vec::new();
        for table in tables.await.expect("the schema is read") {
            if !LASTING.split(' ').any(|lasting| lasting == table) {
                // A kept job needs its row, so that it can still be found by its original id.
                let filter = match &*table {
                    "requeued_runs" => "WHERE job NOT IN (SELECT id FROM __alkstore_done_jobs)",
                    _ => "",
                };
                let count = sqlx::AssertSqlSafe(format!(
                    "SELECT count(*) FROM __alkstore_{table} {filter}"
                ));
                let count = sqlx::query_scalar(count).fetch_one(&self.pool).await;
                counts.push((table, count.expect("the table is read")));
            }
        }
        counts
    }

    fn watches_commits(&self) -> bool {
        true
    }

    async fn count_rows(connection: &mut SqliteConnection) -> Result<i64> {
        sqlx::query_scalar("SELECT count(*) FROM business")
            .fetch_one(connection)
            .await
            .map_err(failed)
    }

    async fn with_application_tx(
        &self,
        commit: bool,
        body: Body<'_, SqliteConnection>,
    ) -> Result<()> {
        let mut connection = self.pool.acquire().await.map_err(failed)?;
        let mut tx = connection
            .begin_with("BEGIN IMMEDIATE")
            .await
            .map_err(failed)?;
        body(&mut tx).await?;
        let ended = if commit {
            tx.commit().await
        } else {
            tx.rollback().await
        };
        ended.map_err(failed)
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        let mut tx = self
            .pool
            .begin_with("BEGIN IMMEDIATE")
            .await
            .map_err(failed)?;
        body(&mut tx).await?;
        tx.commit().await.map_err(failed)
    }

    async fn remove_database(&self) -> bool {
        // Windows doesn't allow removing a database that is open.
        if cfg!(windows) {
            return false;
        }
        std::fs::remove_file(self.files.database()).expect("the file is removed");
        true
    }
}

fn failed(error: sqlx::Error) -> Error {
    Error::database("a business statement failed", error)
}
