//! Options, and opening a database.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

#[cfg(doc)]
use alkstore::Error;
use alkstore::engine::{check_runtime, not_migrated};
use alkstore::testing::Clock;
use alkstore::{Migrate, Migration, Result};
use rusqlite::Connection;
use sqlx::SqlitePool;
use sqlx::sqlite::SqlitePoolOptions;

use crate::Sqlite;
use crate::backoff::Backoff;
use crate::database::{Database, Settings};
use crate::error::{Busy, Failure, SqlResult};
use crate::location::{Location, Role};
use crate::schema::{self, Schema};
use crate::{library, stale_rows};

/// Longest busy timeout that SQLite takes: 31 bits of milliseconds.
const MAX_BUSY_TIMEOUT: Duration = Duration::from_millis(i32::MAX as u64);

/// Minimum time for opening a connection, whatever the busy timeout.
const MIN_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// Durability of a commit when the machine loses power.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Synchronous {
    /// A commit is on the disk after the next checkpoint at the latest. A loss of power can lose the
    /// last commits, but never a part of a commit or an earlier one alone. A crash of the process
    /// loses nothing.
    #[default]
    Normal,
    /// A commit is on the disk before it returns. A loss of power loses no commit.
    Full,
}

impl Synchronous {
    /// Returns the value of SQLite's pragma.
    fn pragma(self) -> &'static str {
        match self {
            Self::Normal => "NORMAL",
            Self::Full => "FULL",
        }
    }
}

/// Options for opening a [`Sqlite`].
///
/// ```
/// use std::time::Duration;
/// use alkstore::Store;
/// use alkstore_sqlite::{SqliteOptions, Synchronous};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> alkstore::Result<()> {
/// let engine = SqliteOptions::new()
///     .synchronous(Synchronous::Full)
///     .busy_timeout(Duration::from_secs(10))
///     .open(":memory:")
///     .await?;
/// let store = Store::new(engine);
/// # store.close().await;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct SqliteOptions {
    synchronous: Synchronous,
    settings: Settings,
    migrate: Migrate,
}

impl Default for SqliteOptions {
    fn default() -> Self {
        Self {
            synchronous: Synchronous::default(),
            settings: Settings {
                busy_timeout: Duration::from_secs(5),
                readers: 4,
                reread_interval: Duration::from_secs(5),
                wake_debounce: Duration::from_millis(1),
                clock: Clock::new(),
            },
            migrate: Migrate::default(),
        }
    }
}

impl SqliteOptions {
    /// Creates the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the durability of commits; [`Synchronous::Normal`] by default. The connections of an
    /// application's pool keep the setting of the pool.
    pub fn synchronous(mut self, synchronous: Synchronous) -> Self {
        self.synchronous = synchronous;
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
    /// ```
    /// use alkstore_sqlite::SqliteOptions;
    ///
    /// for migration in SqliteOptions::migrations() {
    ///     println!("-- version {}\n{}", migration.version, migration.sql);
    /// }
    /// ```
    #[must_use]
    pub fn migrations() -> Vec<Migration> {
        schema::migrations().collect()
    }

    /// Sets the longest wait for another writer or for a connection; 5 seconds by default. It also
    /// limits how long opening waits. With zero, operations do not wait. The connections of the pool
    /// wait for at most 24 days.
    pub fn busy_timeout(mut self, timeout: Duration) -> Self {
        self.settings.busy_timeout = timeout;
        self
    }

    /// Sets the maximum number of concurrent reads; 4 by default, at least 1. Each has a connection
    /// of its own, which is opened on demand.
    pub fn readers(mut self, readers: usize) -> Self {
        self.settings.readers = readers;
        self
    }

    /// Sets the longest delay that a lost wake can cause; 5 seconds by default, at least 1
    /// millisecond. If the file cannot be watched, the database is checked for changes at this
    /// interval.
    pub fn reread_interval(mut self, interval: Duration) -> Self {
        self.settings.reread_interval = interval.max(Duration::from_millis(1));
        self
    }

    /// Sets the debounce interval for commits of other processes; 1 millisecond by default, at most
    /// the re-read interval. The first commit of a burst wakes at once, later ones together.
    pub fn wake_debounce(mut self, debounce: Duration) -> Self {
        self.settings.wake_debounce = debounce;
        self
    }

    /// Sets the clock of a test, stopped or running, in place of the host's.
    pub fn clock(mut self, clock: &Clock) -> Self {
        self.settings.clock = clock.clone();
        self
    }

    /// Adds seconds to the host's clock, for tests. It replaces [`SqliteOptions::clock`].
    pub fn clock_offset(mut self, offset: Arc<AtomicI64>) -> Self {
        self.settings.clock = Clock::from_offset(offset);
        self
    }

    /// Opens a database and migrates its schema.
    ///
    /// `target` is a path, or a URL: `sqlite://app.db?mode=rwc`, with the parameters `mode` and
    /// `vfs`. A missing file is created, unless the URL has `mode=rw`; a missing folder is not.
    /// `:memory:` and `sqlite::memory:` create a database in memory for this engine and its clones.
    ///
    /// The store keeps the file that this call finds, even after a change of the working directory
    /// or of symbolic links. On Linux it logs a warning with `tracing` if the database is on a
    /// network file system, because WAL mode needs a local one.
    ///
    /// # Errors
    ///
    /// - [`Error::Database`] if the database cannot be opened or written, or if its schema is newer
    ///   than this crate, which then changes nothing.
    /// - [`Error::Database`] outside of a Tokio runtime, or in one without a time driver.
    /// - [`Error::InvalidArgument`] if `target` is neither a path nor a URL of SQLite, or has other
    ///   parameters.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have created the file and migrated the schema.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> alkstore::Result<()> {
    /// let engine = alkstore_sqlite::SqliteOptions::new().open("sqlite::memory:").await?;
    /// # Ok(()) }
    /// ```
    pub async fn open(self, target: &str) -> Result<Sqlite> {
        check_runtime()?;
        let mut location = Location::parse(target)?;
        let writer = self.prepare(&mut location).await?;
        // The driver panics with a longer one.
        let busy_timeout = self.settings.busy_timeout.min(MAX_BUSY_TIMEOUT);
        let options = location
            .connect_options()
            .busy_timeout(busy_timeout)
            .pragma("synchronous", self.synchronous.pragma());
        // An idle connection to a file does not break.
        let pool = SqlitePoolOptions::new()
            .test_before_acquire(false)
            .acquire_timeout(busy_timeout.max(MIN_ACQUIRE_TIMEOUT))
            .connect_lazy_with(options);
        let database = Database::new(location, self.settings, writer, pool, true);
        Ok(Sqlite(Arc::new(database)))
    }

    /// Opens the database of an application's pool and migrates its schema.
    ///
    /// Transactions run on one connection, which the first of them takes out of the pool, so that it
    /// is set up like the others; the pool may replace it. The engine sets SQLite's commit and
    /// rollback hooks and its progress handler on that connection, and raises its `wal_autocheckpoint`.
    /// The application closes the pool.
    ///
    /// The database is switched to WAL mode.
    ///
    /// # Errors
    ///
    /// Those of [`SqliteOptions::open`], and [`Error::InvalidArgument`] in these cases:
    ///
    /// - The database is in memory and cannot be shared. Its filename must be
    ///   `file:/name?vfs=memdb`.
    /// - The connections of the pool cannot write, or lock the database exclusively.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have migrated the schema.
    ///
    /// ```
    /// use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let shared = SqliteConnectOptions::new().filename("file:/shop?vfs=memdb");
    /// let pool = SqlitePoolOptions::new().connect_with(shared).await?;
    /// let engine = alkstore_sqlite::SqliteOptions::new().over_pool(pool).await?;
    /// # Ok(()) }
    /// ```
    pub async fn over_pool(self, pool: SqlitePool) -> Result<Sqlite> {
        check_runtime()?;
        let mut location = Location::of_pool(&pool.connect_options())?;
        let writer = self.prepare(&mut location).await?;
        location.check_pool(&pool.connect_options()).await?;
        let database = Database::new(location, self.settings, writer, pool, false);
        Ok(Sqlite(Arc::new(database)))
    }

    /// Opens the connection that writes, and prepares the database.
    async fn prepare(&self, location: &mut Location) -> Result<Connection> {
        if self.migrate == Migrate::Check && !location.memory {
            // A check changes nothing.
            location.create = false;
        }
        let operation = format!("opening the database {:?}", location.display_name());
        let mut backoff = Backoff::new(self.settings.busy_timeout);
        loop {
            // Another process may be preparing the same database, so each attempt begins anew.
            match self.try_prepare(location) {
                Err(failure) if failure.is_busy() => {
                    backoff.wait(&operation, Busy::OtherProcess).await?;
                }
                prepared => return prepared.map_err(|failure| failure.into_error(&operation)),
            }
        }
    }

    fn try_prepare(&self, location: &mut Location) -> SqlResult<Connection> {
        let mut connection = location.connect(Role::Writer)?;
        let schema = schema::read(&connection)?;
        check_version(schema)?;
        if let (Schema::Older(found), Migrate::Check) = (schema, self.migrate) {
            return Err(Failure::new(not_migrated(found, schema::NEWEST)));
        }
        if connection.is_readonly(rusqlite::MAIN_DB)? {
            return Err(Failure::new("the database is read-only"));
        }
        if !location.memory {
            set_wal(&connection)?;
            library::warn_about_wal_reset_bug();
        }
        connection.pragma_update(None, "synchronous", self.synchronous.pragma())?;
        match schema {
            Schema::Older(_) => check_version(schema::migrate(&mut connection)?)?,
            _ => check_writable(&connection)?,
        }
        schema::restore_rows(&mut connection)?;
        // Fails if another process is writing. Later writes delete stale rows, too.
        stale_rows::delete_at_open(&mut connection, self.settings.instant().0).ok();
        location.set_opened(&connection)?;
        location.warn_about_network();
        Ok(connection)
    }
}

/// Fails if a newer version of this crate has migrated the database.
fn check_version(schema: Schema) -> SqlResult<()> {
    let Schema::Newer(found) = schema else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "its schema has version {found}, but this version of alkstore supports versions up to {}: \
         update alkstore; nothing was changed",
        schema::NEWEST
    )))
}

/// Switches the database to WAL mode.
fn set_wal(connection: &Connection) -> SqlResult<()> {
    let mode = |sql| connection.query_row(sql, [], |row| row.get::<_, String>(0));
    if mode("PRAGMA journal_mode")? == "wal" || mode("PRAGMA journal_mode = WAL")? == "wal" {
        return Ok(());
    }
    Err(Failure::new("the database cannot be switched to WAL mode"))
}

/// Fails if the database cannot be written. If another connection holds the write lock, it can be.
fn check_writable(connection: &Connection) -> SqlResult<()> {
    match try_lock(connection) {
        Err(failure) if !failure.is_busy() => Err(failure),
        _ => Ok(()),
    }
}

/// Tells whether another connection holds the write lock.
pub(crate) fn is_locked(connection: &Connection) -> bool {
    try_lock(connection).is_err_and(|failure| failure.is_busy())
}

fn try_lock(connection: &Connection) -> SqlResult<()> {
    connection
        .execute_batch("BEGIN IMMEDIATE; ROLLBACK")
        .map_err(Failure::from)
}
