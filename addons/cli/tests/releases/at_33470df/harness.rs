//! Frozen: the engine's contract test harness, with every extension group that 0.1.5 defines.
//!
//! It wraps SQLite, because the in-memory engine has no sagas.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use alkstore::engine::Backend as _;
use alkstore::testing::Clock;
use alkstore::{Error, MINUTE, Result, Store};
use alkstore_contract_tests::sql::{SqlCall, SqlValue};
use alkstore_contract_tests::{Body, Extension, ExtensionGroup, Harness};
use alkstore_sqlite::sqlx::sqlite::SqliteConnectOptions;
use alkstore_sqlite::sqlx::{
    self, AssertSqlSafe, ConnectOptions as _, Connection as _, SqliteConnection,
};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use tempfile::TempDir;

use super::engine::{Conn, Wrapper};

pub(crate) struct WrapperHarness {
    folder: TempDir,
    clock_offset: Arc<AtomicI64>,
}

impl WrapperHarness {
    fn path(&self) -> String {
        self.folder.path().join("app.db").display().to_string()
    }

    async fn open_with(&self, options: SqliteOptions, clock: &Clock) -> Store<Wrapper> {
        let engine = options.clock(clock).open(&self.path()).await;
        Wrapper::around(&Store::new(engine.expect("the database opens")).boxed())
    }

    async fn connect(&self) -> SqliteConnection {
        let options = SqliteConnectOptions::new().filename(self.path());
        let options = options.create_if_missing(true).busy_timeout(MINUTE);
        options.connect().await.expect("a connection")
    }
}

fn sqlite(connection: &mut Conn) -> &mut SqliteConnection {
    Sqlite::downcast(connection).expect("an SQLite connection")
}

fn failed(error: sqlx::Error) -> Error {
    Error::database("the application's statement failed", error)
}

async fn execute(connection: &mut Conn, sql: &str, values: &[SqlValue]) -> Result<()> {
    let mut query = sqlx::query(AssertSqlSafe(sql));
    for value in values {
        query = match value {
            SqlValue::Text(text) => query.bind(text),
            SqlValue::Integer(integer) => query.bind(integer),
            SqlValue::Boolean(boolean) => query.bind(boolean),
            other => panic!("0.1.5 has no {other:?}"),
        };
    }
    query.execute(sqlite(connection)).await.map_err(failed)?;
    Ok(())
}

impl Harness for WrapperHarness {
    type Engine = Wrapper;

    async fn new() -> Self {
        let harness = Self {
            folder: tempfile::tempdir().expect("a folder"),
            clock_offset: Arc::default(),
        };
        let sql = "CREATE TABLE business (key TEXT PRIMARY KEY)";
        let created = execute(&mut harness.connect().await, sql, &[]).await;
        created.expect("the application's table");
        harness
    }

    async fn open(&self) -> Store<Wrapper> {
        self.open_with(SqliteOptions::new(), &self.clock()).await
    }

    async fn open_with_short_timeout(&self) -> Store<Wrapper> {
        let options = SqliteOptions::new().busy_timeout(Duration::from_millis(200));
        self.open_with(options, &self.clock()).await
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<Wrapper> {
        self.open_with(SqliteOptions::new(), clock).await
    }

    fn has(&self, extension: Extension) -> bool {
        [
            ExtensionGroup::Workers,
            ExtensionGroup::Jobs,
            ExtensionGroup::Streams,
            ExtensionGroup::Schedules,
            ExtensionGroup::QueuePolicies,
            ExtensionGroup::Workflows,
            ExtensionGroup::Operations,
            ExtensionGroup::Sql,
            ExtensionGroup::Transactions,
            ExtensionGroup::Recovery,
            ExtensionGroup::Compensation,
            ExtensionGroup::Diagnosis,
            ExtensionGroup::Consumers,
        ]
        .contains(&extension.group())
    }

    fn watches_commits(&self) -> bool {
        true
    }

    fn advance(&self, seconds: i64) {
        self.clock_offset.fetch_add(seconds, Ordering::SeqCst);
    }

    fn clock(&self) -> Clock {
        Clock::from_offset(Arc::clone(&self.clock_offset))
    }

    async fn insert_row(connection: &mut Conn, key: &str) -> Result<()> {
        let key = SqlValue::Text(key.into());
        execute(connection, "INSERT INTO business VALUES (?)", &[key]).await
    }

    async fn count_rows(connection: &mut Conn) -> Result<i64> {
        let count = sqlx::query_scalar("SELECT count(*) FROM business");
        count.fetch_one(sqlite(connection)).await.map_err(failed)
    }

    async fn call_sql(connection: &mut Conn, call: &SqlCall) -> Result<()> {
        let (names, values): (Vec<_>, Vec<_>) = call.arguments.clone().into_iter().unzip();
        let sql = format!(
            "INSERT INTO alkstore_{} ({}) VALUES ({})",
            call.function,
            names.join(", "),
            vec!["?"; names.len()].join(", ")
        );
        execute(connection, &sql, &values).await
    }

    async fn apply_command(connection: &mut Conn, statement: &str, command: &str) -> Result<()> {
        execute(connection, statement, &[SqlValue::Text(command.into())]).await
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, Conn>) -> Result<()> {
        let mut connection = self.connect().await;
        let mut tx = connection
            .begin_with("BEGIN IMMEDIATE")
            .await
            .map_err(failed)?;
        body(&mut *tx).await?;
        if commit {
            tx.commit().await.map_err(failed)
        } else {
            tx.rollback().await.map_err(failed)
        }
    }

    async fn with_driver_tx(&self, body: Body<'_, Conn>) -> Result<()> {
        self.with_application_tx(true, body).await
    }

    async fn remove_database(&self) -> bool {
        std::fs::remove_file(self.path()).is_ok()
    }
}
