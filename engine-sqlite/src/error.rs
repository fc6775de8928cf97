//! Converting rusqlite and sqlx errors into the store's errors. All such conversions belong here.

use std::error::Error as StdError;

use alkstore::Error;
use rusqlite::ffi;

type Source = Box<dyn StdError + Send + Sync>;

/// An error from a statement or connection, which the engine may still decide to retry.
#[derive(Debug)]
pub(crate) struct SqlError {
    /// The extended result code, if the error came from SQLite.
    code: Option<i32>,
    /// Whether we ran out of pool connections or file descriptors.
    pub(crate) is_exhausted: bool,
    /// A more specific explanation than the result code gives.
    pub(crate) reason: Option<String>,
    /// Whether SQLite rolled back the caller's whole transaction.
    pub(crate) rolled_back_tx: bool,
    source: Source,
}

/// The message for using a `Tx` whose transaction has already been rolled back.
pub(crate) const TRANSACTION_ABORTED: &str = "the transaction has ended already and nothing of it \
     remains: SQLite rolled it back (a full disk, RAISE(ROLLBACK), ON CONFLICT ROLLBACK), or SQL \
     of the application ended it; begin a new one";

pub(crate) type SqlResult<T> = Result<T, SqlError>;

/// Reason why an operation on a busy database timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Busy {
    /// A `Tx` holds the writer lock.
    #[error(
        "a transaction in this process held the writer lock for the whole busy timeout: shorten \
         that transaction or, if this task holds the Tx, write through it"
    )]
    OwnTransaction,
    /// Another process, or a transaction that the application began itself.
    #[error(
        "another process, or a transaction that the application began itself, holds the write \
         lock"
    )]
    OtherProcess,
    /// A write transaction on an in-memory database, where it also blocks reads.
    #[error(
        "this in-memory database is locked by an open transaction (a Tx or a handle_tx \
         handler), which also blocks reads: make the call through that transaction, or use a \
         database file"
    )]
    MemoryTransaction,
    /// An unfinished read, which blocks commits to an in-memory database. A blocked write can't
    /// tell it from the application's own transaction.
    #[error(
        "this in-memory database is locked by an unfinished query or an open transaction: \
         finish it first, or use a database file"
    )]
    OwnReader,
    /// SQLite is flushing by itself, and holds its write lock meanwhile.
    #[error("a commit or a checkpoint in this process is waiting for the disk")]
    Disk,
    /// All of the pool's connections are in use.
    #[error("all of the pool's connections are in use")]
    Pool,
    /// All read connections are in use.
    #[error("all read connections are in use")]
    Readers,
}

impl Busy {
    /// Returns the transient error of an operation that timed out.
    pub(crate) fn into_error(self, operation: &str) -> Error {
        Error::transient(format!("{operation} timed out"), self)
    }
}

impl SqlError {
    /// Creates a failure without a SQLite result code.
    pub(crate) fn new(source: impl Into<Source>) -> Self {
        Self {
            code: None,
            is_exhausted: false,
            reason: None,
            rolled_back_tx: false,
            source: source.into(),
        }
    }

    /// Creates the failure for a connection that SQLite has opened for reading only.
    pub(crate) fn read_only() -> Self {
        Self {
            code: Some(ffi::SQLITE_READONLY),
            ..Self::new("the database is read-only")
        }
    }

    /// Returns whether a missing permission or a read-only file system could be the cause.
    pub(crate) fn may_lack_access(&self) -> bool {
        self.is_cannot_open() || self.is_read_only() || self.primary() == Some(ffi::SQLITE_IOERR)
    }

    /// Returns whether SQLite could not open a file.
    pub(crate) fn is_cannot_open(&self) -> bool {
        self.primary() == Some(ffi::SQLITE_CANTOPEN)
    }

    /// Returns whether the connection cannot write.
    pub(crate) fn is_read_only(&self) -> bool {
        self.primary() == Some(ffi::SQLITE_READONLY)
    }

    /// Returns whether SQLite has read a page that makes no sense.
    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(
            self.primary(),
            Some(ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB)
        )
    }

    pub(crate) fn is_failed_flush(&self) -> bool {
        self.code == Some(ffi::SQLITE_IOERR_FSYNC)
    }

    /// Returns whether another connection held a conflicting lock.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.primary(), Some(ffi::SQLITE_BUSY | ffi::SQLITE_LOCKED))
    }

    /// Converts the failure of an operation that ran in its own transaction.
    pub(crate) fn into_error(self, operation: &str) -> Error {
        let context = match (self.hint(), &self.reason) {
            (Some(hint), Some(reason)) => format!("{operation} failed, {hint}: {reason}"),
            (Some(hint), None) => format!("{operation} failed, {hint}"),
            (None, _) => format!("{operation} failed"),
        };
        if self.is_transient() {
            Error::transient(context, self.source)
        } else {
            Error::database(context, self.source)
        }
    }

    /// Converts the failure of an operation that ran in the caller's transaction.
    pub(crate) fn into_tx_error(self, operation: &str) -> Error {
        if self.code == Some(ffi::SQLITE_CONSTRAINT_COMMITHOOK) {
            return Error::database(format!("{operation} failed"), TRANSACTION_ABORTED);
        }
        if self.rolled_back_tx {
            let context =
                format!("{operation} failed: SQLite has rolled back the whole transaction");
            return Error::database(context, self.source);
        }
        if !self.is_busy() {
            return self.into_error(operation);
        }
        let reason = if self.code == Some(ffi::SQLITE_BUSY_SNAPSHOT) {
            "another connection has committed since the transaction first read"
        } else {
            "another connection holds the write lock"
        };
        let context =
            format!("{operation} failed: {reason}; roll back and try the whole transaction again");
        Error::transient(context, self.source)
    }

    fn primary(&self) -> Option<i32> {
        self.code.map(|code| code & 0xff)
    }

    fn is_transient(&self) -> bool {
        /// File locking errors.
        const LOCKS: [i32; 7] = [
            ffi::SQLITE_IOERR_LOCK,
            ffi::SQLITE_IOERR_UNLOCK,
            ffi::SQLITE_IOERR_RDLOCK,
            ffi::SQLITE_IOERR_BLOCKED,
            ffi::SQLITE_IOERR_CHECKRESERVEDLOCK,
            ffi::SQLITE_IOERR_SHMLOCK,
            ffi::SQLITE_IOERR_SHMOPEN,
        ];
        self.is_exhausted
            || self.is_busy()
            || self.primary() == Some(ffi::SQLITE_PROTOCOL)
            || self.code.is_some_and(|code| LOCKS.contains(&code))
    }

    fn hint(&self) -> Option<&'static str> {
        Some(match self.primary()? {
            ffi::SQLITE_FULL => "the disk or the database is full",
            ffi::SQLITE_READONLY => "the database cannot be written",
            ffi::SQLITE_CORRUPT => "the database is damaged",
            ffi::SQLITE_NOTADB => "the file is not a SQLite database",
            ffi::SQLITE_CANTOPEN => "the file cannot be opened or created",
            ffi::SQLITE_IOERR => "the file cannot be read or written",
            ffi::SQLITE_TOOBIG => "a value exceeds SQLite's size limit",
            _ => return None,
        })
    }
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> Self {
        let code = match &error {
            rusqlite::Error::SqliteFailure(failure, _) => Some(failure.extended_code),
            // Drop the SQL text from the message, because it may be a whole migration. Older system
            // libraries don't report error positions, hence the feature gate.
            #[cfg(feature = "bundled")]
            rusqlite::Error::SqlInputError { error, msg, .. } => {
                return rusqlite::Error::SqliteFailure(*error, Some(msg.clone())).into();
            }
            _ => None,
        };
        Self {
            code,
            ..Self::new(error)
        }
    }
}

impl From<sqlx::Error> for SqlError {
    fn from(error: sqlx::Error) -> Self {
        let code = error
            .as_database_error()
            .and_then(|error| error.code())
            .and_then(|code| code.parse().ok());
        let is_exhausted = matches!(error, sqlx::Error::PoolTimedOut);
        Self {
            code,
            is_exhausted,
            ..Self::new(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_and_lock_errors_are_transient() {
        for (code, transient) in [
            (ffi::SQLITE_BUSY, true),
            (ffi::SQLITE_BUSY_SNAPSHOT, true),
            (ffi::SQLITE_LOCKED, true),
            (ffi::SQLITE_PROTOCOL, true),
            (ffi::SQLITE_IOERR_SHMLOCK, true),
            (ffi::SQLITE_IOERR_WRITE, false),
            (ffi::SQLITE_FULL, false),
            (ffi::SQLITE_CORRUPT, false),
            (ffi::SQLITE_CONSTRAINT_UNIQUE, false),
        ] {
            let failure = || rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            let own = SqlError::from(failure()).into_error("writing");
            assert_eq!(own.is_transient(), transient, "{code}: {own}");
            let joined = SqlError::from(failure()).into_tx_error("writing");
            assert_eq!(joined.is_transient(), transient, "{code}: {joined}");
        }
    }
}
