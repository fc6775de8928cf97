//! The [`PostgresOptions`] builder.

mod open;
pub(crate) mod url;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;

use alkstore::engine::{LONGEST_WAIT, without_login};
use alkstore::testing::Clock;
use alkstore::{Migrate, Migration, Result};

use crate::connect_options::{Refresh, RefreshError, Refreshed};
use crate::schema_name::{DEFAULT_NAME, Schema};
use crate::thresholds::Thresholds;

/// Lower bounds that keep polling from becoming a busy loop.
const MIN_REREAD_INTERVAL: Duration = Duration::from_millis(5);
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A URL whose `Debug` output hides the password.
#[derive(Clone)]
struct ListenerUrl(String);

impl fmt::Debug for ListenerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_login(&self.0))
    }
}

/// Options for opening a [`Postgres`](crate::Postgres) engine.
///
/// Durations are capped at thirty years, so [`Duration::MAX`] means no limit.
///
/// ```no_run
/// use std::time::Duration;
/// use alkstore::Store;
/// use alkstore_postgres::PostgresOptions;
///
/// # async fn example() -> alkstore::Result<()> {
/// let engine = PostgresOptions::new()
///     .schema("coordination")
///     .pool(20)
///     .reread_interval(Duration::from_secs(10))
///     .open("postgres://app:secret@db.example.com/app?sslmode=verify-full")
///     .await?;
/// let store = Store::new(engine);
/// # Ok(()) }
/// ```
///
/// # Subscribing on a standby
///
/// If a notification arrives before its event has been replicated, the event is read at the next
/// poll. If a subscriber reconnects to a standby that is further behind, it waits for that standby
/// to catch up, so no event is repeated.
///
/// If a failover loses events that a subscriber has already read, the standby seems to be lagging.
/// The subscriber waits until the stream again reaches the offset that it had read up to. It then
/// receives all the new events.
#[derive(Debug, Clone)]
#[must_use]
pub struct PostgresOptions {
    /// `None` until the application chooses one.
    schema: Option<String>,
    pool: u32,
    acquire_timeout: Duration,
    operation_timeout: Duration,
    reread_interval: Option<Duration>,
    probe_interval: Duration,
    wake_debounce: Duration,
    listener_url: Option<ListenerUrl>,
    listen: bool,
    statement_cache: bool,
    session_pooler: Option<bool>,
    pooler_guards: bool,
    refresh: Option<Refresh>,
    clock: Clock,
    migrate: Migrate,
    thresholds: Thresholds,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            schema: None,
            pool: 10,
            acquire_timeout: Duration::from_secs(10),
            operation_timeout: Duration::from_secs(30),
            reread_interval: None,
            probe_interval: Duration::from_secs(5),
            wake_debounce: Duration::from_millis(5),
            listener_url: None,
            listen: true,
            statement_cache: true,
            session_pooler: None,
            pooler_guards: true,
            refresh: None,
            clock: Clock::new(),
            migrate: Migrate::default(),
            thresholds: Thresholds::DEFAULT,
        }
    }
}

impl PostgresOptions {
    /// Creates the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the schema that holds alkstore's tables. The default is `alkstore`.
    ///
    /// The schema is created if it is missing. Its name can be up to 63 bytes long and contain any
    /// character except NUL.
    ///
    /// The search path has no effect on it. So if the URL names a schema other than `public`, opening
    /// fails unless you call this, even if only with `"alkstore"`.
    pub fn schema(mut self, name: &str) -> Self {
        self.schema = Some(name.to_owned());
        self
    }

    fn checked_schema(&self) -> Result<Schema> {
        Schema::new(self.schema.as_deref().unwrap_or(DEFAULT_NAME))
    }

    /// Sets what happens if the schema is not up to date; by default it is migrated.
    pub fn migrate(mut self, migrate: Migrate) -> Self {
        self.migrate = migrate;
        self
    }

    /// Returns the migrations as SQL, for use with your own migration tool.
    ///
    /// Run each migration in one transaction. These are the same statements that [`Migrate::Apply`]
    /// runs to upgrade a database. A migration's text is the same in every later release.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidArgument`](alkstore::Error::InvalidArgument) if the schema name is
    /// invalid.
    ///
    /// ```
    /// use alkstore_postgres::PostgresOptions;
    ///
    /// # fn example() -> alkstore::Result<()> {
    /// for migration in PostgresOptions::new().schema("jobs").migrations()? {
    ///     println!("-- version {}\n{}", migration.version, migration.sql);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn migrations(&self) -> Result<Vec<Migration>> {
        self.checked_schema().map(|schema| schema.migrations())
    }

    /// Returns the commented SQL that [`Migrate::Apply`] runs to create a new schema.
    ///
    /// Run it in one transaction, instead of all [`migrations`](Self::migrations). Unlike theirs, its
    /// text changes between releases, and the previous release can't open the resulting schema.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidArgument`](alkstore::Error::InvalidArgument) if the schema name is
    /// invalid.
    ///
    /// ```
    /// let sql = alkstore_postgres::PostgresOptions::new().install_sql()?;
    /// assert!(sql.contains(r#"CREATE TABLE "alkstore".jobs"#));
    /// # Ok::<(), alkstore::Error>(())
    /// ```
    pub fn install_sql(&self) -> Result<String> {
        self.checked_schema().map(|schema| schema.install_sql())
    }

    /// Sets the maximum size of the connection pool. The default is 10 and the minimum is 1.
    ///
    /// The engine opens up to two more connections: one for `LISTEN`, and one reserved for
    /// heartbeats, the scheduler and sending notifications. Worker handlers leave a fifth of the
    /// pool free for other calls.
    ///
    /// That limit on handlers belongs to the store. If you call `Store::new` on two clones of one
    /// engine, each store has its own limit, so together their handlers can take every connection.
    /// Clone the store instead.
    ///
    /// This has no effect with [`PostgresOptions::over_pool`].
    #[doc(alias = "max_connections", alias = "pool_size")]
    pub fn pool(mut self, max_connections: u32) -> Self {
        self.pool = max_connections.max(1);
        self
    }

    /// Sets the timeout for acquiring a pooled connection, connecting, and starting to listen. The
    /// default is 10 seconds. A timeout is reported as a transient error.
    ///
    /// This also caps the listener's response timeout, which adapts to how long connecting took but
    /// is never less than 1.5 seconds.
    #[doc(alias = "connect_timeout")]
    pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
        self.acquire_timeout = timeout.min(LONGEST_WAIT);
        self
    }

    /// Sets the timeout for each operation, including beginning and ending a transaction. The
    /// default is 30 seconds.
    ///
    /// On timeout, the call returns a transient error and the engine asks the server to cancel the
    /// statement. The operation may still have taken effect. If it was part of a transaction that
    /// you began, roll that transaction back.
    ///
    /// A [`Tx`](alkstore::Tx) also gets a slightly shorter `lock_timeout`, which applies to your
    /// own queries too.
    ///
    /// Opening the store has the same timeout, but it starts again whenever a migration commits,
    /// so an upgrade can take several times as long. A migration keeps trying to lock its tables
    /// until the timeout. Each try can block other clients for up to a quarter of it.
    pub fn operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = timeout.min(LONGEST_WAIT);
        self
    }

    /// Sets how often subscriptions poll in case a notification was lost.
    ///
    /// The default is 5 seconds, or 250 milliseconds if a pooler prevents listening. The minimum is
    /// 5 milliseconds. When the store doesn't use `LISTEN`, all receivers are woken at this
    /// interval.
    ///
    /// A sender could crash between its commit and its notification. So an idle worker also polls
    /// at about this interval while other processes are sending jobs. When none is, the worker
    /// polls every two minutes.
    ///
    /// A store polls all its idle queues with one statement. A queue is polled separately if it has
    /// grouped jobs or jobs with an expiry, or is paused with jobs waiting. While an
    /// old snapshot is held, all queues are polled separately.
    #[doc(alias = "poll_interval")]
    pub fn reread_interval(mut self, interval: Duration) -> Self {
        self.reread_interval = Some(interval.clamp(MIN_REREAD_INTERVAL, LONGEST_WAIT));
        self
    }

    /// Sets how often the listener checks its connection. The default is 5 seconds and the minimum
    /// is 50 milliseconds.
    ///
    /// A silently dropped connection is detected within this interval plus the response timeout
    /// described under [`PostgresOptions::acquire_timeout`].
    #[doc(alias = "keepalive")]
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval.clamp(MIN_PROBE_INTERVAL, LONGEST_WAIT);
        self
    }

    /// Sets the minimum time between this process's notifications about the same queue or stream,
    /// or about schedule changes. The default is 5 milliseconds.
    ///
    /// This only applies outside transactions, and doesn't delay receivers in the same process.
    ///
    /// Keep it below two seconds. Otherwise, if this process crashes before it has sent a
    /// notification, other processes may take up to two minutes to find the job, instead of one
    /// [re-read interval](PostgresOptions::reread_interval).
    pub fn wake_debounce(mut self, interval: Duration) -> Self {
        self.wake_debounce = interval.min(LONGEST_WAIT);
        self
    }

    /// Sets a separate URL for the `LISTEN` connection. Use this if the main URL points to a pooler
    /// that doesn't support `LISTEN`.
    pub fn listener_url(mut self, url: &str) -> Self {
        self.listener_url = Some(ListenerUrl(url.to_owned()));
        self
    }

    /// Sets a callback that updates the connect options before each new connection. Use this for
    /// passwords that rotate or expire while the process runs.
    ///
    /// `refresh` receives the options parsed from the URL and returns the ones to use. If it fails
    /// or exceeds [`PostgresOptions::acquire_timeout`], the operation that needed the connection
    /// fails with a transient error. The listener keeps retrying.
    ///
    /// With [`PostgresOptions::over_pool`], use [`sqlx::Pool::set_connect_options`] instead. The
    /// listener then follows the pool's current options, and `refresh` is only used for a
    /// [`PostgresOptions::listener_url`].
    ///
    /// ```no_run
    /// use alkstore_postgres::PostgresOptions;
    ///
    /// # async fn todays_password() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> alkstore::Result<()> {
    /// let engine = PostgresOptions::new()
    ///     .connect_options(|options| async move {
    ///         Ok(options.password(&todays_password().await?))
    ///     })
    ///     .open("postgres://app@db.example.com/app")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn connect_options<F, R>(mut self, refresh: F) -> Self
    where
        F: Fn(PgConnectOptions) -> R + Send + Sync + 'static,
        R: Future<Output = std::result::Result<PgConnectOptions, RefreshError>> + Send + 'static,
    {
        let refresh = move |options| -> Refreshed { Box::pin(refresh(options)) };
        self.refresh = Some(Refresh(Arc::new(refresh)));
        self
    }

    /// Sets whether the engine opens a connection for `LISTEN`. The default is `true`.
    ///
    /// Without it, changes made by other processes, or in transactions begun outside the store, are
    /// only noticed at the next [poll](PostgresOptions::reread_interval).
    pub fn listen(mut self, listen: bool) -> Self {
        self.listen = listen;
        self
    }

    /// Sets whether the engine may keep prepared statements and other session state between transactions.
    ///
    /// By default it does, as far as any [pooler](PostgresOptions::session_pooler) allows. With
    /// `false`, each operation takes more round trips.
    pub fn statement_cache(mut self, keep: bool) -> Self {
        self.statement_cache = keep;
        self
    }

    /// Declares that the database is behind a pooler in session mode (`true`) or in transaction
    /// mode (`false`).
    ///
    /// The engine detects a pooler, but can't always tell its mode. By default it assumes
    /// transaction mode, which is safe but takes more round trips, and logs a warning if in doubt.
    ///
    /// If the engine sees an undeclared pooler run `DISCARD ALL` after a client disconnects, that
    /// pooler is probably in session mode. The engine then uses `LISTEN`, and a `Tx` doesn't have
    /// the restrictions of transaction mode.
    ///
    /// **Only pass `true` if every connection keeps its server session until it closes.** Otherwise
    /// calls fail, and the pooler's other clients inherit the engine's settings.
    ///
    /// The URL parameter `session_pooler=true` or `false` does the same, and this method overrides
    /// it. A [`PostgresOptions::listener_url`] only follows its own parameter.
    #[doc(alias = "pool_mode", alias = "pgbouncer")]
    pub fn session_pooler(mut self, is_session_mode: bool) -> Self {
        self.session_pooler = Some(is_session_mode);
        self
    }

    /// Sets whether a [`Tx`](alkstore::Tx) is guarded behind a transaction pooler. The default is `true`.
    ///
    /// The guards keep a `Tx` from setting its isolation level or calling `pg_export_snapshot()`.
    /// With `false`, both work, but you lose two protections:
    ///
    /// - If a nested sqlx `begin` fails or is cancelled and you carry on, **later writes can commit on
    ///   their own**, although the `Tx` fails. Use [`Tx::savepoint`](alkstore::Tx::savepoint) instead.
    /// - Other processes no longer end a frozen handler's transaction, so it keeps its locks.
    ///
    /// This has no effect on direct connections or behind a [session pooler](Self::session_pooler).
    pub fn pooler_guards(mut self, is_guarded: bool) -> Self {
        self.pooler_guards = is_guarded;
        self
    }

    /// Makes the engine react to dead tuples and old snapshots much sooner, for alkstore's own
    /// tests. Not part of the stable API.
    #[doc(hidden)]
    pub fn low_thresholds(mut self) -> Self {
        self.thresholds = Thresholds::LOW;
        self
    }

    /// Replaces the server's clock with a test clock, which can be stopped or running.
    pub fn clock(mut self, clock: &Clock) -> Self {
        self.clock = clock.clone();
        self
    }
}
