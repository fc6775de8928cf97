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
//! repaired may have a failure that nobody recorded, so opening tries to repair it too.

mod index;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use rusqlite::Connection;

pub(crate) use self::index::Index;
use crate::error::{SqlError, SqlResult};
use crate::identity::{Identity, files};
use crate::probe::data_version;

const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Each try writes the whole log to a disk that is failing.
const FAILED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn log_of(connection: &Connection) -> PathBuf {
    let [_, log] = files(Path::new(connection.path().unwrap_or_default()));
    log
}

/// Returns whether the connection will use a log that already exists. SQLite ignores an empty one.
pub(crate) fn has_log(connection: &Connection) -> bool {
    log_of(connection).metadata().is_ok_and(|log| log.len() > 0)
}

/// Makes the log on disk match what SQLite reads from it, unless that has been done since the last
/// failure. Fails as busy if a flush is known to have failed, and someone is writing.
///
/// This must not depend on any page of the database, because even the first may be in the hole.
pub(crate) fn repair(connection: &Connection, identity: &Identity) -> SqlResult<()> {
    // Even a read of a damaged page opens the log, and keeps other connections from deleting it.
    match data_version(connection) {
        Err(failure) if !failure.is_corrupt() => return Err(failure),
        _ => {}
    }
    let path = log_of(connection);
    if !path.exists() {
        return Ok(());
    }
    let index = Index::of(connection)?;
    let failures = index.failures();
    if index.is_repaired(failures) {
        return Ok(());
    }
    if failures > 0 || index.has_commits() {
        let failed = |error| SqlError::new(format!("the log {path:?} cannot be flushed: {error}"));
        // Opening the log is safe, because SQLite has no lock on it to lose.
        let log = File::options().read(true).write(true).open(&path);
        let log = log.map_err(failed)?;
        // Our locks don't cover another database at the same path.
        identity.check()?;
        // Flush under the lock, or a reader could rebuild the index from pages that a failure then discards.
        let flush = |()| log.sync_all().inspect_err(|_| index.add_failure());
        match index.invalidate_after(|| rewrite(&log).map(flush)) {
            Ok(Ok(flushed)) => flushed.map_err(failed)?,
            // A mere precaution mustn't keep a busy or full database from opening.
            _ if failures == 0 => return Ok(()),
            refused => refused?.flatten().map_err(failed)?,
        }
    }
    index.set_repaired(failures);
    Ok(())
}

fn rewrite(mut log: &File) -> io::Result<()> {
    let mut chunk = vec![0; 1 << 20];
    loop {
        let start = log.stream_position()?;
        let length = log.read(&mut chunk)?;
        if length == 0 {
            return Ok(());
        }
        log.seek(io::SeekFrom::Start(start))?;
        log.write_all(&chunk[..length])?;
    }
}

/// A repair that goes on in the background until it succeeds, so that other programs can write safely.
///
/// Meanwhile its connection keeps others from being the last to close, which runs a checkpoint.
#[derive(Clone)]
pub(crate) struct Repair {
    /// `None` once the repair is over.
    connection: Arc<Mutex<Option<Connection>>>,
    identity: Identity,
}

impl Repair {
    pub(crate) fn start(connection: Connection, identity: Identity) -> Self {
        let connection = Arc::new(Mutex::new(Some(connection)));
        let repair = Self {
            connection,
            identity,
        };
        let for_thread = repair.clone();
        let run = move || {
            while let Some(delay) = for_thread.try_once() {
                thread::sleep(delay);
            }
        };
        // Without a thread, closing or reopening the store does the repair.
        let thread = thread::Builder::new().name("alkstore-sqlite-repair".to_owned());
        thread.spawn(run).ok();
        repair
    }

    /// Blocks until the repair has succeeded or failed, or has waited this long for a writer.
    pub(crate) fn finish(&self, limit: Duration) {
        let started = Instant::now();
        while self.try_once() == Some(BUSY_RETRY_INTERVAL) && started.elapsed() < limit {
            thread::sleep(BUSY_RETRY_INTERVAL);
        }
    }

    /// Returns the delay before the next try, if one is needed.
    fn try_once(&self) -> Option<Duration> {
        let mut connection = locked(&self.connection);
        match repair(connection.as_ref()?, &self.identity) {
            Err(failure) if failure.is_busy() => Some(BUSY_RETRY_INTERVAL),
            Err(_) if self.identity.check().is_ok() => Some(FAILED_RETRY_INTERVAL),
            _ => connection.take().and(None),
        }
    }
}
