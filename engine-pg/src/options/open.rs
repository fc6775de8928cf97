//! Opening of the engine.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use alkstore::engine::{Background, check_runtime};
use alkstore::{Error, Result};
use sqlx::{PgConnection, PgPool};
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
use crate::pool::{Connector, Pool, Source};
use crate::queue::CommitAck;
use crate::queue::watermark::Watermarks;
use crate::schema::Schema;
use crate::tx::{BEGIN, GUARD, SELECT_PID};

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

/// Lock timeout in milliseconds for statements that set none themselves. It applies to the locks of
/// tables, which are taken before a statement can set one. The statement is retried.
pub(crate) const LOCK_TIMEOUT: (&str, &str) = ("lock_timeout", "20");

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
        // Behind a pooler without sessions, nothing can be kept in one.
        let dedicated = self.statement_cache;
        let mut options = parse(url)?;
        if !dedicated {
            options = options.statement_cache_capacity(0);
        }
        let target = ConnectTarget::Url(Box::new(options), self.refresh.clone());
        let first = Connector::pooled(target.clone());
        let opening = async {
            let session = first.connect(self.acquire_timeout).await;
            let mut connection = session.map_err(|error| error.error)?.connection;
            let limit = self.operation_timeout;
            schema.migrate(&mut connection, self.migrate, limit).await?;
            let begin = match dedicated {
                true => begin_dedicated(&mut connection, limit).await,
                false => begin(&mut connection, BEGIN, limit)
                    .await
                    .map(|begin| begin + SELECT_PID),
            };
            let fail = |error| failed(OPENING, error);
            let seqscan = setting(&mut connection, "enable_seqscan")
                .await
                .map_err(fail)?;
            Ok((
                begin.map_err(fail)?,
                dedicated.then(|| CommitAck::new(&schema.quoted(), &seqscan)),
            ))
        };
        let (begin, commit_ack) = self.limited(opening).await?;
        let connector = match dedicated {
            true => {
                let isolation = ("default_transaction_isolation", "read committed");
                let settings = PLANNER.into_iter().chain([isolation, LOCK_TIMEOUT]);
                Connector::dedicated(target, settings.collect())
            }
            false => first,
        };
        let listener = ConnectTarget::Url(Box::new(parse(url)?), self.refresh.clone());
        let source = Source::Own(Arc::new(connector), self.pool as usize);
        self.build(&schema, source, listener, dedicated, begin, commit_ack)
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
        let fail = |error| failed(OPENING, error);
        let opening = async {
            let mut connection = pool.acquire().await.map_err(fail)?;
            // A failed migration leaves its transaction open.
            connection.close_on_drop();
            let limit = self.operation_timeout;
            schema.migrate(&mut connection, self.migrate, limit).await?;
            let isolation = setting(&mut connection, "default_transaction_isolation").await;
            let begin = begin(&mut connection, BEGIN, limit).await;
            Ok((isolation.map_err(fail)?, begin.map_err(fail)?))
        };
        let (isolation, begin) = self.limited(opening).await?;
        let implicit_commit = self.statement_cache && isolation == "read committed";
        let listener = ConnectTarget::Pool(pool.clone());
        let source = Source::Shared(pool);
        self.build(&schema, source, listener, implicit_commit, begin, None)
    }

    fn build(
        self,
        schema: &Schema,
        source: Source,
        listener: ConnectTarget,
        implicit_commit: bool,
        begin: String,
        commit_ack: Option<CommitAck>,
    ) -> Result<Postgres> {
        let listener = match &self.listener_url {
            Some(url) => ConnectTarget::Url(Box::new(parse(&url.0)?), self.refresh.clone()),
            None => listener,
        };
        let (notifier, background) = (Notifier::new(self.wake_debounce), Background::new());
        let sender = notifier.sender;
        Ok(Postgres(Arc::new(Inner {
            pool: Pool::new(source, self.acquire_timeout, background.clone()),
            statements: schema.statements(),
            notifier,
            listener: Listener::new(Config {
                target: Some(listener).filter(|_| self.listen),
                probe_interval: self.probe_interval,
                reread_interval: self.reread_interval,
                listen_timeout: self.acquire_timeout,
                connected: Arc::default(),
                last_wake: Arc::default(),
                background,
                channel: internal_channel(schema),
                sender,
            }),
            settings: Settings {
                reread_interval: self.reread_interval,
                operation_timeout: self.operation_timeout,
                statement_cache: self.statement_cache,
                begin: begin.into(),
                commit_ack,
                implicit_commit,
                clock_offset: self.clock_offset,
            },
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
    let current = sqlx::query_scalar::<_, i64>(text).persistent(false);
    let current = current.fetch_one(connection).await?;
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
    let setting = sqlx::query_scalar("SELECT current_setting($1)").persistent(false);
    setting.bind(name).fetch_one(connection).await
}
