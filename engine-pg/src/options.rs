//! Options of the engine.

mod open;
pub(crate) mod url;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;

use alkstore::engine::{LONGEST_WAIT, without_login};
use alkstore::testing::Clock;
use alkstore::{Migrate, Migration, Result};

use crate::connect_options::{Refresh, RefreshError, Refreshed};
use crate::schema::Schema;

/// Shortest intervals. Shorter ones would keep the process busy.
const MIN_REREAD_INTERVAL: Duration = Duration::from_millis(5);
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A URL that debug output shows without its password.
#[derive(Clone)]
struct ListenerUrl(String);

impl fmt::Debug for ListenerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_login(&self.0))
    }
}

/// Options to open a [`Postgres`](crate::Postgres) engine.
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
#[derive(Debug, Clone)]
#[must_use]
pub struct PostgresOptions {
    schema: String,
    pool: u32,
    acquire_timeout: Duration,
    operation_timeout: Duration,
    reread_interval: Option<Duration>,
    probe_interval: Duration,
    wake_debounce: Duration,
    listener_url: Option<ListenerUrl>,
    listen: bool,
    statement_cache: bool,
    refresh: Option<Refresh>,
    clock: Clock,
    migrate: Migrate,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            schema: "alkstore".into(),
            pool: 10,
            acquire_timeout: Duration::from_secs(10),
            operation_timeout: Duration::from_secs(30),
            reread_interval: None,
            probe_interval: Duration::from_secs(5),
            wake_debounce: Duration::from_millis(5),
            listener_url: None,
            listen: true,
            statement_cache: true,
            refresh: None,
            clock: Clock::new(),
            migrate: Migrate::default(),
        }
    }
}

impl PostgresOptions {
    /// Creates the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the schema that holds all tables; the default is `alkstore`. A missing schema is
    /// created. The name may have any characters except NUL, and up to 63 bytes.
    pub fn schema(mut self, name: &str) -> Self {
        self.schema = name.to_owned();
        self
    }

    /// Sets what happens if the schema is not up to date; by default it is migrated.
    pub fn migrate(mut self, migrate: Migrate) -> Self {
        self.migrate = migrate;
        self
    }

    /// Returns the migrations as SQL, for a migration tool. Each runs in one transaction. Opening with
    /// [`Migrate::Apply`] runs the same statements.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](alkstore::Error::InvalidArgument) for the name of the schema.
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
        Schema::new(&self.schema).map(|schema| schema.migrations())
    }

    /// Sets the maximum number of connections for operations and transactions; the default is 10,
    /// the minimum 1.
    ///
    /// Up to two come on top: the listening session, and one that is reserved for heartbeats, the scheduler
    /// and wakes. Handlers of workers keep a fifth of the pool free for other calls. The option has no effect on
    /// an application's pool.
    pub fn pool(mut self, max_connections: u32) -> Self {
        self.pool = max_connections.max(1);
        self
    }

    /// Sets the time limit to get a connection from the pool, to connect, and to start listening;
    /// the default is 10 seconds. Afterwards the operation fails with a transient error.
    ///
    /// It also limits each answer to the listening session. That limit follows the time it took to
    /// connect and is at least 1.5 seconds.
    pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
        self.acquire_timeout = timeout.min(LONGEST_WAIT);
        self
    }

    /// Sets the time limit for an operation, and for the begin and the end of a transaction; the
    /// default is 30 seconds. Afterwards it fails with a transient error, and the server is asked
    /// to cancel its statement. The operation may still have taken effect.
    ///
    /// In a [`Tx`](alkstore::Tx) it also sets `lock_timeout`, a little shorter, which applies to
    /// business SQL too. If an operation times out in a transaction that the application began,
    /// roll the transaction back.
    pub fn operation_timeout(mut self, timeout: Duration) -> Self {
        self.operation_timeout = timeout.min(LONGEST_WAIT);
        self
    }

    /// Sets the interval at which subscriptions read again in case a wake was lost; the default is
    /// 5 seconds, the minimum 5 milliseconds. Without a listening session, it is the interval at
    /// which all receivers are woken. If a pooler prevents listening, the default is 250 milliseconds.
    pub fn reread_interval(mut self, interval: Duration) -> Self {
        self.reread_interval = Some(interval.clamp(MIN_REREAD_INTERVAL, LONGEST_WAIT));
        self
    }

    /// Sets the interval at which the listening session is checked; the default is 5 seconds, the
    /// minimum 50 milliseconds. A connection that is lost without a notice is detected within this
    /// time plus the limit for an answer, see [`PostgresOptions::acquire_timeout`].
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval.clamp(MIN_PROBE_INTERVAL, LONGEST_WAIT);
        self
    }

    /// Sets the shortest time between two `NOTIFY` of this process for the same queue, stream or
    /// schedules, outside of transactions; the default is 5 milliseconds. Receivers of this process
    /// are woken without this delay.
    pub fn wake_debounce(mut self, interval: Duration) -> Self {
        self.wake_debounce = interval.min(LONGEST_WAIT);
        self
    }

    /// Sets a URL for the listening session only. Use it if the other URL leads to a pooler that
    /// does not support `LISTEN`.
    pub fn listener_url(mut self, url: &str) -> Self {
        self.listener_url = Some(ListenerUrl(url.to_owned()));
        self
    }

    /// Sets a function that refreshes the connect options before each new connection, for passwords
    /// that change or expire while the process runs.
    ///
    /// `refresh` gets the options of the URL and returns them with its changes. It has the time of
    /// [`PostgresOptions::acquire_timeout`]. If it fails, so does the operation, with a transient
    /// error; the listening session retries.
    ///
    /// It has no effect over an application's pool. There the listening session uses the current
    /// options of the pool, see [`sqlx::Pool::set_connect_options`].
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

    /// Enables the listening session; it is enabled by default. Without it, wakes of other
    /// processes and of transactions that the application began arrive at the [re-read
    /// interval](PostgresOptions::reread_interval).
    pub fn listen(mut self, listen: bool) -> Self {
        self.listen = listen;
        self
    }

    /// Enables prepared statements and other state that sessions keep. By default they are used unless the
    /// engine finds a pooler in transaction mode. Disable them for one that it does not recognize. Each
    /// operation then takes more round trips.
    pub fn statement_cache(mut self, keep: bool) -> Self {
        self.statement_cache = keep;
        self
    }

    /// Sets the clock of a test, stopped or running, in place of the server's.
    pub fn clock(mut self, clock: &Clock) -> Self {
        self.clock = clock.clone();
        self
    }

    /// Adds seconds to the server's clock, for tests. It replaces [`PostgresOptions::clock`].
    pub fn clock_offset(mut self, seconds: Arc<AtomicI64>) -> Self {
        self.clock = Clock::from_offset(seconds);
        self
    }
}
