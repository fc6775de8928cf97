//! The contract suite's harness for this engine.

use std::any::Any;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::{Error, Result, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_contract_tests::sql::{SqlCall, SqlValue};
use alkstore_contract_tests::{Body, Extension, Harness};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, PgConnection, PgPool, Row as _};

use super::bouncer::{Bouncer, Neighbours};
use super::support::{Role, database, empty_database, hold_old_snapshot};

/// Variable that selects the connections of the suite: unset, the engine's own; `pool`, an
/// application's pool; `uncached`, sessions without state, as behind a pooler; `pooler`, a PgBouncer in
/// transaction mode that other clients keep busy; `repeatable-read` and `serializable`, that default
/// isolation level; `grants`, a role with the documented grants only; `one-connection`, a pool of one that
/// the stores share with the application's transactions; `snapshot`, the engine's own beside an old snapshot;
/// `low-thresholds`, the engine's own with the early watermarks that `snapshot` also has; `citus`, the engine's own
/// on an external server that has Citus, where each database becomes a coordinator without other nodes.
const MODE: &str = "ALKSTORE_TEST_POSTGRES_MODE";

/// The tables whose rows outlive jobs. Any other counts as bookkeeping.
const LASTING: &str = "{bookmarks, consumer_failures, death_notices, done_jobs, early_signals, events, group_rates, jobs, offsets, policies, queue_activity, reserved_ids, \
    schema_version, step_key_salt, streams, worker_activity, workflow_policies}";

static TEMPLATE: LazyLock<Database<'static>> = LazyLock::new(|| with_business_table(database()));

fn with_business_table(database: Database<'_>) -> Database<'_> {
    database.sql("CREATE TABLE business (key text PRIMARY KEY)");
    database
}

/// A database on the server that all tests share.
pub(crate) struct PostgresHarness {
    pooler: Option<(Neighbours, Bouncer)>,
    role: Option<Role>,
    only_connection: Option<PgPool>,
    _snapshot: Option<PgConnection>,
    database: Database<'static>,
    clock_offset: Arc<AtomicI64>,
}

impl PostgresHarness {
    /// Returns the URL of the database.
    pub(crate) fn url(&self) -> String {
        let of_role = self.role.as_ref().map(|role| role.url.clone());
        of_role.unwrap_or_else(|| self.database.url())
    }

    /// Returns the application's pool.
    async fn pool(&self) -> Result<PgPool> {
        match &self.only_connection {
            Some(pool) => Ok(pool.clone()),
            None => PgPool::connect(&self.url()).await.map_err(Self::database),
        }
    }

    async fn open_with(&self, options: PostgresOptions) -> Store<Postgres> {
        self.open_as_is(options.clock(&self.clock())).await
    }

    async fn open_as_is(&self, options: PostgresOptions) -> Store<Postgres> {
        self.try_open(options).await.expect("the database opens")
    }

    async fn try_open(&self, options: PostgresOptions) -> Result<Store<Postgres>> {
        let url = self.url();
        let engine = match std::env::var(MODE).as_deref() {
            Err(_) | Ok("repeatable-read" | "serializable" | "grants" | "citus") => {
                options.open(&url).await
            }
            Ok("snapshot" | "low-thresholds") => options.low_thresholds().open(&url).await,
            Ok("uncached") => options.statement_cache(false).open(&url).await,
            Ok("pooler") => {
                let (_, bouncer) = self.pooler.as_ref().expect("it has started");
                options.listener_url(&url).open(&bouncer.url).await
            }
            Ok("pool" | "one-connection") => {
                let pool = self.pool().await.expect("the database is there");
                options.over_pool(pool).await
            }
            Ok(other) => panic!("{MODE} has no mode `{other}`"),
        };
        engine.map(Store::new)
    }

    fn database(error: sqlx::Error) -> Error {
        Error::database("business SQL failed", error)
    }
}

impl Harness for PostgresHarness {
    type Engine = Postgres;

    async fn new() -> Self {
        let mode = std::env::var(MODE).unwrap_or_default();
        let database = match &*mode {
            // These kinds of connections test their migration too.
            "pool" | "pooler" | "uncached" => with_business_table(empty_database()),
            _ if PostgresServer::shared().is_own() => TEMPLATE.duplicate(),
            _ => with_business_table(database()),
        };
        if mode == "repeatable-read" || mode == "serializable" {
            let (name, level) = (database.name(), mode.replace('-', " "));
            database.sql(&format!(
                "ALTER DATABASE {name} SET default_transaction_isolation = '{level}'"
            ));
        }
        if mode == "citus" {
            database.sql("CREATE EXTENSION citus");
            database.sql("SELECT citus_set_coordinator_host('127.0.0.1')");
            super::support::open(&database).await.close().await;
            let registered = database.sql("SELECT logicalrelid FROM pg_dist_partition");
            assert_eq!(registered, "alkstore.two_phase_commit");
        }
        let mut role = None;
        if mode == "grants" {
            super::support::open(&database).await.close().await;
            let role = role.insert(Role::with_documented_grants(&database));
            database.sql(&format!("GRANT SELECT, INSERT ON business TO {role}"));
        }
        let only_connection = (mode == "one-connection").then(|| {
            let pool = PgPoolOptions::new().max_connections(1);
            pool.connect_lazy(&database.url())
                .expect("the URL is valid")
        });
        let pooler = (mode == "pooler").then(|| {
            let bouncer = Bouncer::before(
                &database,
                "transaction\ndefault_pool_size = 30\nmax_client_conn = 400",
            );
            (
                Neighbours::start(&database, &bouncer, Duration::from_millis(5)),
                bouncer,
            )
        });
        let snapshot = match mode == "snapshot" {
            true => Some(hold_old_snapshot(&database).await),
            false => None,
        };
        Self {
            _snapshot: snapshot,
            pooler,
            role,
            only_connection,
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
        let options = options.clock(&self.clock());
        // On a busy machine, opening alone can exceed it too.
        for _ in 0..10 {
            if let Ok(store) = self.try_open(options.clone()).await {
                return store;
            }
        }
        self.open_as_is(options).await
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<Postgres> {
        self.open_as_is(PostgresOptions::new().clock(clock)).await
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

    async fn apply_command(
        connection: &mut PgConnection,
        statement: &str,
        command: &str,
    ) -> Result<()> {
        let apply = sqlx::query(sqlx::AssertSqlSafe(statement))
            .persistent(false)
            .bind(command);
        apply
            .execute(connection)
            .await
            .map(drop)
            .map_err(Self::database)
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

    async fn bookkeeping(&self) -> Vec<(String, i64)> {
        // A kept job needs its row in `requeued_runs`, so that its original id still finds it. A slow
        // transaction's lease leaves a row in `locks` for an hour.
        let counts = "SELECT tablename::text, (xpath('//count/text()', query_to_xml(
                format('SELECT count(*) FROM alkstore.%I %s', tablename, CASE tablename
                    WHEN 'requeued_runs' THEN 'WHERE job NOT IN (SELECT id FROM alkstore.done_jobs)'
                    WHEN 'locks' THEN 'WHERE expires_at IS NOT NULL' END),
                false, false, '')))[1]::text::bigint
            FROM pg_tables WHERE schemaname = 'alkstore' AND tablename <> ALL ($1::text::name[])";
        let mut connection = PgConnection::connect(&self.url()).await.unwrap();
        let counts = sqlx::query_as(counts).bind(LASTING);
        counts.fetch_all(&mut connection).await.unwrap()
    }

    async fn count_rows(connection: &mut PgConnection) -> Result<i64> {
        let count = sqlx::query("SELECT count(*) FROM business")
            .fetch_one(connection)
            .await;
        count.and_then(|row| row.try_get(0)).map_err(Self::database)
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, PgConnection>) -> Result<()> {
        let mut tx = self.pool().await?.begin().await.map_err(Self::database)?;
        body(&mut tx).await?;
        let ended = if commit {
            tx.commit().await
        } else {
            tx.rollback().await
        };
        ended.map_err(Self::database)
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        let mut tx = self.pool().await?.begin().await.map_err(Self::database)?;
        body(&mut tx).await?;
        tx.commit().await.map_err(Self::database)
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
