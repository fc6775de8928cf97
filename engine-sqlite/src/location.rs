//! Where a database is, and how to open connections to it.

mod diagnosis;
mod pool;
mod target;
mod temp_files;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};
use sqlx::SqliteConnection;
use sqlx::sqlite::SqliteConnectOptions;

use crate::error::{Busy, SqlError, SqlResult};
use crate::hole;
use crate::identity::Identity;
use crate::system::create_database;
pub use target::__file_of;

/// Statement cache capacity, large enough for all of this crate's statements.
const STATEMENT_CACHE_CAPACITY: usize = 256;

/// Size to which SQLite truncates the log after a checkpoint.
const MAX_WAL_BYTES: i64 = 48 << 20;

/// The write connection's page cache size. A claim across many groups changes several pages per
/// job. If they don't fit, SQLite spills them to the WAL early and has to write them twice.
const WRITER_CACHE_KIB: i64 = 16 << 10;

/// Location of a database.
#[derive(Debug, Clone)]
pub(crate) struct Location {
    /// Filename as SQLite takes it: an absolute path, or a URI that starts with `file:`.
    name: PathBuf,
    vfs: Option<String>,
    /// The database is in the memory of this process.
    pub(crate) memory: bool,
    pub(crate) create: bool,
    read_only: bool,
    /// The application has declared that no other host opens the database.
    pub(crate) is_single_host: bool,
    /// The files are only recorded once [`Location::set_opened`] has been called.
    pub(crate) identity: Identity,
}

/// Purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Writes. The first connection to a database has this role.
    Writer,
    /// Only reads.
    Reader,
}

impl Location {
    fn in_memory() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let key = fastrand::u64(..);
        Self {
            memory: true,
            ..Self::named(format!("file:/alkstore-{number}-{key:016x}?vfs=memdb").into())
        }
    }

    fn named(name: PathBuf) -> Self {
        Self {
            name,
            vfs: None,
            memory: false,
            create: true,
            read_only: false,
            is_single_host: false,
            identity: Identity::of(None),
        }
    }

    /// Records the absolute path that the first connection opened, so that later connections open
    /// the same file even if the working directory or a symlink changes.
    pub(crate) fn set_opened(&mut self, writer: &Connection) -> SqlResult<()> {
        let path = match writer.path() {
            _ if self.memory => None,
            None => {
                return Err(SqlError::new("the absolute path of the file is not UTF-8"));
            }
            Some(path) => Some(PathBuf::from(path)).filter(|_| !path.is_empty()),
        };
        self.identity = Identity::of(path.clone());
        if let Some(path) = path {
            self.name = path;
        }
        Ok(())
    }

    /// Opens a connection that fails at once if the database is busy.
    pub(crate) fn connect(&self, role: Role) -> SqlResult<Connection> {
        self.identity.check_process()?;
        // Allow URIs as sqlx does, so that both drivers resolve the name to the same file.
        let mut flags = OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        // Readers are opened read-write and restricted by `query_only`, because whichever
        // connection closes last has to checkpoint and delete the WAL.
        flags |= match role {
            Role::Writer if self.read_only => OpenFlags::SQLITE_OPEN_READ_ONLY,
            Role::Writer if self.create => {
                OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE
            }
            Role::Writer | Role::Reader => OpenFlags::SQLITE_OPEN_READ_WRITE,
        };
        let open = || match &self.vfs {
            Some(vfs) => Connection::open_with_flags_and_vfs(&self.name, flags, vfs.as_str()),
            None => Connection::open_with_flags(&self.name, flags),
        };
        // Any other VFS may not keep the database in a file of this name.
        let connection = if flags.contains(OpenFlags::SQLITE_OPEN_CREATE)
            && self.vfs.as_ref().is_none_or(|vfs| vfs.starts_with("unix"))
            && let Some(file) = self.file()
        {
            create_database(&file, open)
        } else {
            open()
        };
        let connection = connection.map_err(|error| self.add_open_reason(error.into()))?;
        // SQLite silently opens an unwritable file for reading. Refuse it before the first read,
        // which would leave `-wal` and `-shm` files with the same unwritable mode behind.
        if role == Role::Writer && connection.is_readonly(rusqlite::MAIN_DB)? {
            return Err(SqlError::read_only());
        }
        // The file may have been replaced since the store was opened.
        self.identity.check()?;
        // The newest rusqlite's `busy_timeout` method doesn't link against older system libraries.
        connection.query_row("PRAGMA busy_timeout = 0", [], |_| Ok(()))?;
        // macOS's `fsync` leaves data in the drive's cache, so a power failure during a checkpoint
        // could corrupt the database. Any connection can run one, if it is the last to close. Other
        // systems ignore this setting.
        connection.pragma_update(None, "checkpoint_fullfsync", true)?;
        // Do this before anything reads the schema.
        if role == Role::Writer && !self.memory && hole::has_log(&connection) {
            hole::repair(&connection, &self.identity)?;
        }
        connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_CAPACITY);
        // Without the query planner stability guarantee, SQLite re-prepares a statement when
        // certain parameters change, such as a limit. That costs more than running it.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        if role == Role::Writer {
            // SQLite's automatic checkpoints ignore a failed flush.
            connection.pragma_update(None, "wal_autocheckpoint", 0)?;
            connection.pragma_update(None, "journal_size_limit", MAX_WAL_BYTES)?;
            connection.pragma_update(None, "cache_size", -WRITER_CACHE_KIB)?;
        } else {
            connection.pragma_update(None, "query_only", true)?;
            // The first read opens the WAL. Do it now, so that a failure is reported on connect.
            let read = connection.query_row("PRAGMA data_version", [], |_| Ok(()));
            if let Err(error) = read {
                let failure = self.add_open_reason(error.into());
                if failure.is_cannot_open() {
                    return Err(failure);
                }
            }
        }
        Ok(connection)
    }

    /// Returns the options with which sqlx opens the same database. A file that was removed is not
    /// created again.
    pub(crate) fn connect_options(&self) -> SqliteConnectOptions {
        let options = SqliteConnectOptions::new()
            .filename(&self.name)
            .create_if_missing(self.memory)
            .pragma("checkpoint_fullfsync", "ON")
            .pragma("journal_size_limit", MAX_WAL_BYTES.to_string());
        match &self.vfs {
            Some(vfs) => options.vfs(vfs.clone()),
            None => options,
        }
    }

    /// Fails if a sqlx connection opened a different database. This happens if the pool has a
    /// relative path and the working directory has changed.
    pub(crate) async fn check_connection(
        &self,
        connection: &mut SqliteConnection,
    ) -> SqlResult<()> {
        const FILE: &str = "SELECT file FROM pragma_database_list WHERE name = 'main'";
        if let Some(expected) = self.identity.database() {
            let found: Option<String> = sqlx::query_scalar(FILE).fetch_one(connection).await?;
            if found.as_deref().map(Path::new) != Some(expected) {
                return Err(SqlError::new(format!(
                    "a new pool connection opened {:?}, but the store uses {expected:?}: give the \
                     pool an absolute path",
                    found.unwrap_or_default()
                )));
            }
        }
        self.identity.check()
    }

    /// Explains a `SQLITE_BUSY` caused by another connection's write transaction.
    pub(crate) fn lock_holder(&self) -> Busy {
        if self.memory {
            Busy::MemoryTransaction
        } else {
            Busy::OtherProcess
        }
    }

    /// Returns a hash of the absolute path, once the database has been opened.
    pub(crate) fn id(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(&self.name)
    }

    /// Returns the filename for messages.
    pub(crate) fn display_name(&self) -> String {
        self.name.display().to_string()
    }
}
