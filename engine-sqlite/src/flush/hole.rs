//! Repairing the write-ahead log after a failed flush.
//!
//! The operating system may keep the pages that it failed to write in its cache, but never try them
//! again. The log then looks whole, yet has a hole on disk, and recovery after a power failure would
//! drop every commit after that. So a failed flush leaves a marker file, which makes the next opener
//! write the whole log again.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, TransactionBehavior};

use crate::error::{SqlError, SqlResult};
use crate::identity::files;

/// The path of a database's marker.
pub(super) struct Marker(PathBuf);

impl Marker {
    /// Returns `None` if the database has no file.
    pub(super) fn of(connection: &Connection) -> Option<Self> {
        let path = connection.path().filter(|path| !path.is_empty())?;
        Some(Self(format!("{path}-unflushed").into()))
    }

    /// The marker needn't be durable, because the hole only stays hidden while the cache lasts.
    pub(super) fn set(&self) {
        File::create(&self.0).ok();
    }
}

/// Rewrites and flushes the log if an earlier flush has failed.
pub(crate) fn repair(connection: &mut Connection) -> SqlResult<()> {
    let Some(Marker(marker)) = Marker::of(connection).filter(|marker| marker.0.exists()) else {
        return Ok(());
    };
    let [_, log] = files(Path::new(connection.path().unwrap_or_default()));
    let _no_writers = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    rewrite(&log).map_err(|error| {
        SqlError::new(format!(
            "an earlier flush failed, and {log:?} still cannot be flushed: {error}"
        ))
    })?;
    fs::remove_file(marker).ok();
    Ok(())
}

/// Opening the log is safe, because SQLite has no lock on it to lose.
fn rewrite(log: &Path) -> io::Result<()> {
    let mut file = File::options().read(true).write(true).open(log)?;
    let mut chunk = vec![0; 1 << 20];
    loop {
        let start = file.stream_position()?;
        let length = file.read(&mut chunk)?;
        if length == 0 {
            return file.sync_all();
        }
        file.seek(io::SeekFrom::Start(start))?;
        file.write_all(&chunk[..length])?;
    }
}
