//! Repairing the write-ahead log after a failed flush.
//!
//! The operating system doesn't try again to write the pages. If it keeps them in its cache, the log
//! looks whole but has a hole on disk, and recovery after a power failure would drop every later
//! commit. If it discards them, SQLite's index of the log points to garbage, which a checkpoint would
//! copy into the database. So we make SQLite verify the log, and then write all of it again.
//!
//! Both closing and opening do this. In between, a marker file fails the other stores on the database.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::thread;
use std::time::Duration;

use rusqlite::{Connection, ffi};

use crate::error::{SqlError, SqlResult};
use crate::identity::files;
use crate::probe::data_version;
use crate::system::__open_beside;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A database's marker, unless the database is in memory.
#[derive(Debug)]
pub(crate) struct Marker(Option<Paths>);

#[derive(Debug)]
struct Paths {
    database: PathBuf,
    marker: PathBuf,
}

impl Marker {
    pub(crate) fn of(connection: &Connection) -> Self {
        let path = connection.path().filter(|path| !path.is_empty());
        Self(path.map(|path| Paths {
            database: path.into(),
            marker: format!("{path}-unflushed").into(),
        }))
    }

    /// The marker needn't be durable, because SQLite verifies the log after a reboot.
    pub(crate) fn set(&self) {
        if let Some(paths) = &self.0 {
            __open_beside(&paths.database, &paths.marker).ok();
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.as_ref().is_some_and(|paths| paths.marker.exists())
    }

    pub(crate) fn remove(&self) {
        if let Some(paths) = &self.0 {
            fs::remove_file(&paths.marker).ok();
        }
    }
}

/// Makes the log on disk match what SQLite reads from it. Fails as busy if someone is writing.
///
/// This must not depend on any page of the database, because even the first may be in the hole.
pub(crate) fn repair(connection: &Connection) -> SqlResult<()> {
    // Even a read that fails opens the log, and keeps other connections from deleting it.
    match data_version(connection) {
        Err(failure) if failure.is_busy() => return Err(failure),
        _ => {}
    }
    let [_, log] = files(Path::new(connection.path().unwrap_or_default()));
    if !log.exists() {
        return Ok(());
    }
    with_invalid_index(connection, || rewrite(&log))?.map_err(|error| {
        SqlError::new(format!(
            "an earlier flush failed, and {log:?} still cannot be flushed: {error}"
        ))
    })
}

/// Repairs the log, and closes the connection.
///
/// If someone keeps writing, a thread goes on trying. Its connection keeps theirs from being the last
/// to close, which would run a checkpoint.
pub(crate) fn repair_and_close(connection: Connection) {
    let is_blocked = move || repair(&connection).is_err_and(|failure| failure.is_busy());
    if is_blocked() {
        let thread = thread::Builder::new().name("alkstore-sqlite-repair".to_owned());
        let retry = move || {
            while is_blocked() {
                thread::sleep(RETRY_INTERVAL);
            }
        };
        thread.spawn(retry).ok();
    }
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

/// Runs `work` under SQLite's write lock. The next connection that reads or checkpoints then rebuilds
/// the index from the log's valid frames.
///
/// We mark both copies of the index's header as uninitialized, which also keeps an open read from
/// becoming a write. See <https://sqlite.org/walformat.html>.
#[allow(unsafe_code, reason = "SQLite has no statement that starts a recovery")]
fn with_invalid_index<T>(connection: &Connection, work: impl FnOnce() -> T) -> SqlResult<T> {
    const REGION_BYTES: i32 = 32_768;
    const IS_INIT_OFFSETS: [usize; 2] = [12, 48 + 12];
    const WRITE_LOCK: i32 = 0;
    let check = |code| match code {
        ffi::SQLITE_OK => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    };
    let unmapped = || SqlError::new("the index of the log cannot be mapped");
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    let mut region = std::ptr::null_mut();
    let (name, control) = (c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER);
    // SAFETY: the connection is open, and no other thread uses it. Its file and the index's first
    // region live as long as it does, and nobody else writes the header while we hold the lock.
    unsafe {
        ffi::sqlite3_file_control(connection.handle(), name, control, (&raw mut file).cast());
        let methods = file.as_ref().and_then(|file| file.pMethods.as_ref());
        let methods = methods.filter(|methods| methods.iVersion >= 2);
        let methods = methods.and_then(|methods| methods.xShmMap.zip(methods.xShmLock));
        let (map, lock) = methods.ok_or_else(unmapped)?;
        check(map(file, 0, REGION_BYTES, 0, &raw mut region))?;
        let header = NonNull::new(region.cast::<u8>()).ok_or_else(unmapped)?;
        let lock = |action| {
            check(lock(
                file,
                WRITE_LOCK,
                1,
                action | ffi::SQLITE_SHM_EXCLUSIVE,
            ))
        };
        lock(ffi::SQLITE_SHM_LOCK)?;
        let result = work();
        for offset in IS_INIT_OFFSETS {
            header.add(offset).write_volatile(0);
        }
        lock(ffi::SQLITE_SHM_UNLOCK)?;
        Ok(result)
    }
}
