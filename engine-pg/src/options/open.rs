//! Opening of the engine.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use alkstore::engine::{Background, check_runtime};
use alkstore::{Error, Result};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, PgConnection, PgPool, Row as _};
use tokio::time::timeout;

use super::PostgresOptions;
use super::url::parse;
use crate::Postgres;
use crate::connect_options::ConnectTarget;
use crate::database::{Inner, Settings};
use crate::error::{self, failed};
use crate::listener::{Config, Listener};
use crate::notify::{Notifier, internal_channel};
use crate::old_snapshot::OldSnapshot;
use crate::pool::{Connector, Pool, Process, Source};
use crate::pooler::Sessions;
use crate::queue::watermark::Watermarks;
use crate::schema::Schema;
use crate::tx::{BEGIN, GUARD, last_writes};

const OPENING: &str = "opening the database";

/// Planner settings of the engine's own sessions. They make the planner use the engine's indexes,
/// whatever size the tables had when a statement was planned. By default, a plan from when a queue
/// was empty would read all of a full one, or sort rows that an index has in order. JIT compilation
/// takes longer than these statements run.
const PLANNER: [(&str, &str); 4] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("jit", "off"),
];

/// Lock timeout for statements that set none themselves. It applies to the locks of
/// tables, which are taken before a statement can set one. The statement is retried.
const LOCK_TIMEOUT: (&str, &str) = ("lock_timeout", "20ms");

/// Default re-read interval, and the one where a pooler prevents listening.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit for finding out whether the URL of the listener leads to a pooler.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(2);

impl PostgresOptions {
    /// Connects and migrates the schema. The URL's `sslmode` decides on encryption. Certificates
    /// are checked against those of the system, or of `sslrootcert`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] for an invalid URL or schema name, or a timeout of zero.
    /// - [`Error::Database`] outside of a Tokio runtime; if the connection or the login fails; if
    ///   the role lacks rights; if the server is older than version 14, or read-only and the schema
    ///   needs a migration; if the encoding is neither UTF8 nor SQL_ASCII; if the schema is newer
    ///   than this library, or has relations of the same names that the library did not make.
    ///
    /// The database is unchanged after an error.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have migrated the schema.
    ///
    /// ```no_run
    /// use alkstore::Store;
    /// use alkstore_postgres::PostgresOptions;
    ///
    /// # async fn example() -> alkstore::Result<()> {
    /// let engine = PostgresOptions::new().open("postgres://app@localhost/app").await?;
    /// let store = Store::new(engine);
    /// # Ok(()) }
    /// ```
    pub async fn open(self, url: &str) -> Result<Postgres> {
        let schema = self.check()?;
        let options = parse(url)?;
        let target = self.target(options.clone());
        let opening = async {
            let session = Connector::pooled(target.clone())
                .connect(self.acquire_timeout)
                .await;
            let mut connection = session.map_err(|error| error.error)?.connection;
            self.prepare(&mut connection, &schema, &target).await
        };
        let (settings, can_listen) = self.limited(opening).await?;
        let connector = if settings.sessions == Sessions::Own {
            let isolation = ("default_transaction_isolation", "read committed");
            let settings = PLANNER.into_iter().chain([isolation, LOCK_TIMEOUT]);
            Connector::dedicated(target.clone(), settings.collect())
        } else if settings.sessions.keep_statements() {
            Connector::pooled(target.clone())
        } else {
            let mut connector = Connector::pooled(self.target(options.statement_cache_capacity(0)));
            connector.learns_types = true;
            connector
        };
        let source = Source::Own(Arc::new(connector), self.pool as usize);
        self.build(&schema, source, can_listen.then_some(target), settings)
            .await
    }

    /// Uses the connections of an application's pool. The listening session and a connection that is
    /// reserved for heartbeats are made beside it, with the pool's options. Close the store before the pool.
    ///
    /// The engine's own connections are faster: the driver's pool pings a connection each time it
    /// is returned, and the engine checks before each write that the application left no
    /// transaction open. `test_before_acquire` is therefore not needed. With several runtimes,
    /// prefer the engine's own connections too. The driver's pool hands a connection to any
    /// runtime, although it works only while the runtime that made it runs.
    ///
    /// The engine does not change the settings of the pool's sessions. For long queues, set
    /// `plan_cache_mode` to `force_generic_plan`, and `enable_seqscan`, `enable_bitmapscan` and
    /// `jit` to `off`, as the engine does on its own connections. Otherwise the server may use a
    /// plan from when a queue was empty, which reads all of a full one.
    ///
    /// # Errors
    ///
    /// As for [`PostgresOptions::open`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have migrated the schema.
    ///
    /// ```no_run
    /// use alkstore::Store;
    /// use alkstore_postgres::PostgresOptions;
    /// use sqlx::PgPool;
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let pool = PgPool::connect("postgres://app@localhost/app").await?;
    /// let store = Store::new(PostgresOptions::new().over_pool(pool.clone()).await?);
    /// # Ok(()) }
    /// ```
    pub async fn over_pool(self, pool: PgPool) -> Result<Postgres> {
        let schema = self.check()?;
        let target = ConnectTarget::Pool(pool.clone());
        let opening = async {
            let mut connection = pool
                .acquire()
                .await
                .map_err(|error| failed(OPENING, error))?;
            // A failed migration leaves its transaction open.
            connection.close_on_drop();
            self.prepare(&mut connection, &schema, &target).await
        };
        let (settings, can_listen) = self.limited(opening).await?;
        self.build(
            &schema,
            Source::Shared(pool),
            can_listen.then_some(target),
            settings,
        )
        .await
    }

    fn target(&self, options: PgConnectOptions) -> ConnectTarget {
        ConnectTarget::Url(Box::new(options), self.refresh.clone())
    }

    /// Migrates the schema. Returns the settings for this server, and whether its connections can listen.
    async fn prepare(
        &self,
        connection: &mut PgConnection,
        schema: &Schema,
        target: &ConnectTarget,
    ) -> Result<(Settings, bool)> {
        let fail = |error| failed(OPENING, error);
        schema
            .migrate(connection, self.migrate, self.operation_timeout)
            .await?;
        let found = Sessions::detect(connection, &Connector::pooled(target.clone()))
            .await
            .map_err(fail)?;
        let sessions = match self.statement_cache {
            true => found,
            false => Sessions::Shared {
                keeps_statements: false,
            },
        };
        let over_pool = matches!(target, ConnectTarget::Pool(_));
        let settings = self.settings(connection, schema, sessions, over_pool).await;
        Ok((settings.map_err(fail)?, found == Sessions::Own))
    }

    async fn settings(
        &self,
        connection: &mut PgConnection,
        schema: &Schema,
        sessions: Sessions,
        over_pool: bool,
    ) -> sqlx::Result<Settings> {
        let (limit, is_own) = (self.operation_timeout, sessions == Sessions::Own);
        let (begin, prepare_last_writes, implicit_commit) = if over_pool {
            let isolation = setting(connection, "default_transaction_isolation").await?;
            (
                begin(connection, BEGIN, limit).await?,
                None,
                is_own && isolation == "read committed",
            )
        } else if is_own {
            let prepare = last_writes::prepare(&schema.quoted(), &self.clock);
            (
                begin_dedicated(connection, limit).await?,
                Some(prepare),
                true,
            )
        } else {
            (
                begin(connection, BEGIN, limit).await? + Process::SELECT,
                None,
                false,
            )
        };
        let set = |(name, value)| format!("; SET LOCAL {name} = '{value}'");
        let set: String = PLANNER.into_iter().chain([LOCK_TIMEOUT]).map(set).collect();
        Ok(Settings {
            reread_interval: self.reread_interval.unwrap_or(REREAD_INTERVAL),
            operation_timeout: limit,
            sessions,
            begin: begin.into(),
            prepare_last_writes,
            begin_statement: (!implicit_commit)
                .then(|| [BEGIN, &set, Process::SELECT].concat().into()),
            sets_planner: !(over_pool && implicit_commit),
            clock: self.clock.clone(),
        })
    }

    /// Returns the target of the listener's own URL, unless it turns out to share its sessions.
    async fn listener_target(&self, url: &str) -> Result<Option<ConnectTarget>> {
        let target = self.target(parse(url)?);
        let connector = Connector::pooled(target.clone());
        let detected = async {
            let mut session = connector.connect(LISTENER_TIMEOUT).await.ok()?;
            Sessions::detect(&mut session.connection, &connector)
                .await
                .ok()
        };
        // One that is unreachable now is tried again when a receiver needs it.
        let is_shared = self.listen
            && matches!(
                timeout(LISTENER_TIMEOUT, detected).await,
                Ok(Some(Sessions::Shared { .. }))
            );
        Ok((!is_shared).then_some(target))
    }

    async fn build(
        self,
        schema: &Schema,
        source: Source,
        listener: Option<ConnectTarget>,
        mut settings: Settings,
    ) -> Result<Postgres> {
        let listener = match &self.listener_url {
            Some(url) => self.listener_target(&url.0).await?,
            None => listener,
        };
        let is_behind_pooler = self.listen && listener.is_none();
        if is_behind_pooler {
            settings.reread_interval = self.reread_interval.unwrap_or(POLL_INTERVAL);
        }
        let (notifier, background) = (Notifier::new(self.wake_debounce), Background::new());
        let sender = notifier.sender;
        Ok(Postgres(Arc::new(Inner {
            pool: Pool::new(source, self.acquire_timeout, background.clone()),
            statements: schema.statements(),
            notifier,
            listener: Listener::new(Config {
                target: listener.filter(|_| self.listen),
                is_behind_pooler,
                probe_interval: self.probe_interval,
                reread_interval: settings.reread_interval,
                listen_timeout: self.acquire_timeout,
                connected: Arc::default(),
                last_wake: Arc::default(),
                background,
                channel: internal_channel(schema),
                sender,
            }),
            settings,
            known_queues: crate::queue::KnownQueues::default(),
            watermarks: Watermarks::default(),
            old_snapshot: OldSnapshot::default(),
            closed: AtomicBool::new(false),
        })))
    }

    /// Validates the options and returns the schema.
    fn check(&self) -> Result<Schema> {
        check_runtime()?;
        let timeouts = [
            ("acquire_timeout", self.acquire_timeout),
            ("operation_timeout", self.operation_timeout),
        ];
        for (argument, timeout) in timeouts {
            if timeout.is_zero() {
                return Err(Error::InvalidArgument {
                    argument,
                    value: format!("{timeout:?}"),
                    reason: "every operation would time out: set a longer one".into(),
                });
            }
        }
        Schema::new(&self.schema)
    }

    async fn limited<T>(&self, opening: impl Future<Output = Result<T>>) -> Result<T> {
        match timeout(self.operation_timeout, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(error::timed_out(OPENING, self.operation_timeout)),
        }
    }
}

/// Returns SQL that begins a transaction and sets its lock timeout: a little less than the
/// operation timeout, so that the server's error arrives first and names the cause. A shorter one
/// of the role or the database is kept.
async fn begin(
    connection: &mut PgConnection,
    begin: &str,
    operation_timeout: Duration,
) -> sqlx::Result<String> {
    let text = "SELECT setting::bigint FROM pg_settings WHERE name = 'lock_timeout'";
    let current: i64 = sqlx::raw_sql(text)
        .fetch_one(connection)
        .await?
        .try_get(0)?;
    let timeout = operation_timeout - (operation_timeout / 2).min(Duration::from_millis(100));
    let timeout = i64::from(
        i32::try_from(timeout.as_millis())
            .unwrap_or(i32::MAX)
            .max(1),
    );
    let timeout = if current > 0 {
        current.min(timeout)
    } else {
        timeout
    };
    Ok(format!("{begin}; SET LOCAL lock_timeout = {timeout}"))
}

/// Returns SQL that begins a transaction on the engine's own sessions. It resets the planner
/// settings for business SQL.
async fn begin_dedicated(
    connection: &mut PgConnection,
    operation_timeout: Duration,
) -> sqlx::Result<String> {
    let mut begin = begin(connection, &[BEGIN, GUARD].concat(), operation_timeout).await?;
    for (name, _) in PLANNER {
        let value = crate::sql::literal(&setting(connection, name).await?);
        begin.push_str(&format!("; SET LOCAL {name} = {value}"));
    }
    Ok(begin)
}

async fn setting(connection: &mut PgConnection, name: &str) -> sqlx::Result<String> {
    sqlx::raw_sql(AssertSqlSafe(format!("SHOW {name}")))
        .fetch_one(connection)
        .await?
        .try_get(0)
}
