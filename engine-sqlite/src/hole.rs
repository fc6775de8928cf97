//! Repairing the write-ahead log after a failed flush.
//!
//! The operating system doesn't try again to write the pages. If it keeps them in its cache, the log
//! looks whole but has a hole on disk, and recovery after a power failure would drop every later
//! commit. If it discards them, SQLite's index of the log points to garbage, which a checkpoint would
//! copy into the database. So we write all of the log again, and make SQLite verify it.
//!
//! Stores count failed flushes in the [index](index), which all processes share. That needs no
//! disk, and the count never goes down. A store fails once the count has changed, and starts a repair.
//!
//! The index only lasts while the database is open. A log whose index no store has marked as
//! repaired may have a failure that nobody recorded, so opening repairs it too.

mod index;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rusqlite::Connection;

pub(crate) use self::index::Index;
use crate::error::{SqlError, SqlResult};
use crate::identity::files;
use crate::probe::data_version;

const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Each try writes the whole log to a disk that is failing.
const FAILED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the path of the connection's log, if there is one.
pub(crate) fn log_of(connection: &Connection) -> Option<PathBuf> {
    let database = connection.path().filter(|path| !path.is_empty())?;
    let [_, log] = files(Path::new(database));
    log.exists().then_some(log)
}

/// Makes the log on disk match what SQLite reads from it, unless that has been done since the last
/// failure. Fails as busy if it has work to do while someone is writing.
///
/// This must not depend on any page of the database, because even the first may be in the hole.
pub(crate) fn repair(connection: &Connection) -> SqlResult<()> {
    // Even a read of a damaged page opens the log, and keeps other connections from deleting it.
    match data_version(connection) {
        Err(failure) if !failure.is_corrupt() => return Err(failure),
        _ => {}
    }
    let Some(log) = log_of(connection) else {
        return Ok(());
    };
    let index = Index::of(connection)?;
    let failures = index.failures();
    if index.is_repaired(failures) {
        return Ok(());
    }
    if failures > 0 || index.has_commits() {
        (index.invalidate_after(|| rewrite(&log))?).map_err(|error| {
            SqlError::new(format!("the log {log:?} cannot be flushed: {error}"))
        })?;
    }
    index.set_repaired(failures);
    Ok(())
}

/// Tries to repair the log until that succeeds, so that other programs can go on writing safely.
///
/// Meanwhile this connection keeps others from being the last to close, which runs a checkpoint.
pub(crate) fn repair_in_background(connection: Connection) {
    let (sender, receiver) = mpsc::channel();
    let run = move || {
        let Ok(connection) = receiver.recv() else {
            return;
        };
        while let Err(failure) = repair(&connection)
            && log_of(&connection).is_some()
        {
            thread::sleep(match failure.is_busy() {
                true => BUSY_RETRY_INTERVAL,
                false => FAILED_RETRY_INTERVAL,
            });
        }
    };
    let thread = thread::Builder::new().name("alkstore-sqlite-repair".to_owned());
    thread.spawn(run).ok();
    // Without a thread, the connection stays open, and the next store to open does the repair.
    sender.send(connection).unwrap_or_else(std::mem::forget);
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
