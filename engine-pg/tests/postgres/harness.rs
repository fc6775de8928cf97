//! The contract suite's harness for this engine.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use alkstore::engine::Backend as _;
use alkstore::testing::Clock;
use alkstore::{Error, Result, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_contract_tests::sql::{SqlCall, SqlValue};
use alkstore_contract_tests::{Body, Extension, Harness};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{Connection as _, PgConnection, PgPool, Row as _};

use crate::bouncer::{Bouncer, Neighbours};

/// Variable that selects the connections of the suite: unset, the engine's own; `pool`, an
/// application's pool; `uncached`, sessions without state, as behind a pooler; `pooler`, a PgBouncer in
/// transaction mode that other clients keep busy.
const MODE: &str = "ALKSTORE_TEST_POSTGRES_MODE";

/// A database on the server that all tests share.
pub(crate) struct PostgresHarness {
    pooler: Option<(Neighbours, Bouncer)>,
    database: Database<'static>,
    clock_offset: Arc<AtomicI64>,
}

impl PostgresHarness {
    /// Returns the URL of the database.
    pub(crate) fn url(&self) -> String {
        self.database.url()
    }

    async fn open_with(&self, options: PostgresOptions) -> Store<Postgres> {
        let options = options.clock_offset(Arc::clone(&self.clock_offset));
        let url = self.database.url();
        let engine = match std::env::var(MODE).as_deref() {
            Err(_) => options.open(&url).await,
            Ok("uncached") => options.statement_cache(false).open(&url).await,
            Ok("pooler") => {
                let (_, bouncer) = self.pooler.as_ref().expect("it has started");
                options.listener_url(&url).open(&bouncer.url).await
            }
            Ok("pool") => {
                let pool = PgPool::connect(&url).await.expect("the database is there");
                options.over_pool(pool).await
            }
            Ok(other) => panic!("{MODE} is `pool`, `pooler` or `uncached`, not `{other}`"),
        };
        Store::new(engine.expect("the database opens"))
    }

    fn database(error: sqlx::Error) -> Error {
        Error::database("business SQL failed", error)
    }
}

/// Returns a database with the business table. It is a copy of one that was migrated once, which takes longer than
/// most cases. Other modes test their migration too, and an external server would keep the original for good.
fn migrated_database() -> Database<'static> {
    fn create() -> Database<'static> {
        let database = PostgresServer::shared().create_database();
        database.sql("CREATE TABLE business (key text PRIMARY KEY)");
        database
    }
    static ORIGINAL: std::sync::LazyLock<Database<'static>> = std::sync::LazyLock::new(|| {
        let database = create();
        for migration in PostgresOptions::new()
            .migrations()
            .expect("the schema's name is valid")
        {
            database.sql(&migration.sql);
        }
        database
    });
    match PostgresServer::shared().is_own() && std::env::var_os(MODE).is_none() {
        true => ORIGINAL.duplicate(),
        false => create(),
    }
}

impl Harness for PostgresHarness {
    type Engine = Postgres;

    async fn new() -> Self {
        let database = migrated_database();
        let pooler = (std::env::var(MODE).as_deref() == Ok("pooler")).then(|| {
            let bouncer = Bouncer::before(
                &database,
                "transaction\ndefault_pool_size = 30\nmax_client_conn = 400",
            );
            (
                Neighbours::start(&database, &bouncer, Duration::from_millis(5)),
                bouncer,
            )
        });
        Self {
            pooler,
            database,
            clock_offset: Arc::default(),
        }
    }

    async fn open(&self) -> Store<Postgres> {
        self.open_with(PostgresOptions::new()).await
    }

    async fn open_with_short_timeout(&self) -> Store<Postgres> {
        // The migration would exceed the timeout.
        self.open().await.close().await;
        let options = PostgresOptions::new().operation_timeout(Duration::from_millis(800));
        self.open_with(options).await
    }

    fn has(&self, _: Extension) -> bool {
        true
    }

    fn advance(&self, seconds: i64) {
        let add = |offset: i64| Some(offset.saturating_add(seconds));
        self.clock_offset
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, add)
            .ok();
    }

    fn clock(&self) -> Clock {
        Clock::from_offset(Arc::clone(&self.clock_offset))
    }

    async fn insert_row(connection: &mut PgConnection, key: &str) -> Result<()> {
        let insert = sqlx::query("INSERT INTO business VALUES ($1)").bind(key);
        insert.execute(connection).await.map_err(Self::database)?;
        Ok(())
    }

    async fn call_sql(connection: &mut PgConnection, call: &SqlCall) -> Result<()> {
        let arguments = call.arguments.keys().zip(1..).map(|(name, n)| match *name {
            "headers" => format!("headers => ${n}::jsonb"),
            _ => format!("{name} => ${n}"),
        });
        let text = format!(
            "SELECT alkstore.{}({})",
            call.function,
            Vec::from_iter(arguments).join(", ")
        );
        let mut query = sqlx::query(sqlx::AssertSqlSafe(text)).persistent(false);
        for value in call.arguments.values() {
            query = match value {
                SqlValue::Text(text) => query.bind(text),
                SqlValue::Integer(integer) => query.bind(integer),
                SqlValue::Boolean(boolean) => query.bind(boolean),
                other => panic!("{other:?} cannot be bound"),
            };
        }
        query
            .execute(connection)
            .await
            .map(drop)
            .map_err(Self::database)
    }

    async fn count_rows(connection: &mut PgConnection) -> Result<i64> {
        let count = sqlx::query("SELECT count(*) FROM business")
            .fetch_one(connection)
            .await;
        count.and_then(|row| row.try_get(0)).map_err(Self::database)
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, PgConnection>) -> Result<()> {
        let connection = PgConnection::connect(&self.database.url()).await;
        let mut connection = connection.map_err(Self::database)?;
        let mut tx = connection.begin().await.map_err(Self::database)?;
        body(&mut tx).await?;
        let ended = if commit {
            tx.commit().await
        } else {
            tx.rollback().await
        };
        ended.map_err(Self::database)
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        let pool = PgPool::connect(&self.database.url())
            .await
            .map_err(Self::database)?;
        let mut tx = pool.begin().await.map_err(Self::database)?;
        body(&mut tx).await?;
        tx.commit().await.map_err(Self::database)?;
        pool.close().await;
        Ok(())
    }

    async fn remove_database(&self) -> bool {
        false
    }

    fn notify_limit(&self) -> Option<usize> {
        Some(8000)
    }

    fn concurrent_writers(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn downcast_accepts_the_drivers_connection_types() {
    let database = PostgresServer::shared().create_database();
    let pool = PgPool::connect(&database.url())
        .await
        .expect("the database is there");
    let mut tx = pool.begin().await.expect("a transaction begins");
    assert!(Postgres::downcast(&mut tx).is_some());
    assert!(Postgres::downcast(&mut *tx).is_some());
    let mut pooled = pool.acquire().await.expect("a connection is free");
    assert!(Postgres::downcast(&mut pooled).is_some());
    assert!(Postgres::downcast(&mut 1).is_none());
}
