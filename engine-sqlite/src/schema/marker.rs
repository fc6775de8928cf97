//! Telling other processes that a migration is in progress.
//!
//! A migration can hold SQLite's write lock for longer than the busy timeout, and SQLite doesn't say
//! who holds that lock. So the migrating process also locks a file next to the database, and other
//! openers keep waiting while they find it locked. The operating system releases the lock if the
//! process dies. The marker is only a hint: without it, openers time out as for any other writer.

use std::fs::{self, File, TryLockError};
use std::path::PathBuf;
use std::time::Duration;

use rusqlite::Connection;

use crate::system::__open_beside;

/// A database's marker.
#[derive(Debug)]
pub(crate) struct Marker {
    database: PathBuf,
    path: PathBuf,
}

impl Marker {
    /// Returns `None` if the database has no file.
    pub(crate) fn of(connection: &Connection) -> Option<Self> {
        let path = connection.path().filter(|path| !path.is_empty())?;
        Some(Self {
            database: path.into(),
            path: format!("{path}-migrating").into(),
        })
    }

    /// Marks a migration. The caller must hold the write lock, so that nobody else does this.
    pub(crate) fn set(&self) -> Option<Migrating> {
        let file = __open_beside(&self.database, &self.path).ok()?;
        // Another opener may be checking the marker. Retry instead of blocking, because that
        // process could freeze while it holds the lock.
        for _ in 0..100 {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(1)),
                _ => break,
            }
        }
        Some(Migrating {
            path: self.path.clone(),
            _file: file,
        })
    }

    pub(crate) fn is_set(&self) -> bool {
        File::open(&self.path)
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

/// Removes the marker when dropped.
pub(crate) struct Migrating {
    path: PathBuf,
    _file: File,
}

impl Drop for Migrating {
    fn drop(&mut self) {
        fs::remove_file(&self.path).ok();
    }
}
