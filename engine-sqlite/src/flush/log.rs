//! Flushing the write-ahead log through SQLite's own file handle.
//!
//! That covers custom VFSes, macOS's `F_FULLFSYNC` and the directory entry of a new log.

use rusqlite::{Connection, ffi};

use crate::error::SqlResult;
use crate::location::{Location, Role};
use crate::probe::data_version;

/// A connection that is only used for its handle of the log.
pub(super) struct Log(Connection);

impl Log {
    pub(super) fn open(location: &Location) -> SqlResult<Self> {
        let connection = location.connect(Role::Reader)?;
        // A connection opens the log at its first successful read, and keeps it open.
        data_version(&connection)?;
        Ok(Self(connection))
    }

    /// Flushes the log as a commit with `synchronous=FULL` and `fullfsync` would.
    #[allow(unsafe_code, reason = "rusqlite has no wrapper for file controls")]
    pub(super) fn flush(&self) -> Result<(), String> {
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        let (name, control) = (c"main".as_ptr(), ffi::SQLITE_FCNTL_JOURNAL_POINTER);
        // SAFETY: the connection is open and no other thread uses it. SQLite stores a pointer to a
        // file that lives as long as the connection, and has no methods unless it is open.
        let code = unsafe {
            ffi::sqlite3_file_control(self.0.handle(), name, control, (&raw mut file).cast());
            let methods = file.as_ref().and_then(|file| file.pMethods.as_ref());
            let sync = methods.and_then(|methods| methods.xSync);
            sync.ok_or("the write-ahead log isn't open")?(file, ffi::SQLITE_SYNC_FULL)
        };
        match code {
            ffi::SQLITE_OK => Ok(()),
            _ => Err(std::io::Error::last_os_error().to_string()),
        }
    }
}
