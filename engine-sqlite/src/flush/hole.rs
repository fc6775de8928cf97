//! Repairing the write-ahead log after a failed flush.
//!
//! The operating system doesn't try again to write the pages. If it keeps them in its cache, the log
//! looks whole but has a hole on disk, and recovery after a power failure would drop every later
//! commit. If it discards them, SQLite's index of the log points to garbage, which a checkpoint would
//! copy into the database. So we make SQLite verify the log, and then write all of it again.
//!
//! Both closing and opening do this. In between, a marker file fails the other durable stores on the database.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, TransactionBehavior, ffi};

use crate::error::{SqlError, SqlResult};
use crate::identity::files;

/// The path of a database's marker, unless the database is in memory.
#[derive(Debug)]
pub(crate) struct Marker(Option<PathBuf>);

impl Marker {
    pub(crate) fn of(connection: &Connection) -> Self {
        let path = connection.path().filter(|path| !path.is_empty());
        Self(path.map(|path| format!("{path}-unflushed").into()))
    }

    /// The marker needn't be durable, because SQLite verifies the log after a reboot.
    pub(crate) fn set(&self) {
        self.0.iter().for_each(|path| drop(File::create(path)));
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.as_deref().is_some_and(Path::exists)
    }

    pub(crate) fn remove(&self) {
        self.0.iter().for_each(|path| drop(fs::remove_file(path)));
    }
}

/// Makes the log on disk match what SQLite reads from it.
pub(crate) fn repair(connection: &mut Connection) -> SqlResult<()> {
    let [_, log] = files(Path::new(connection.path().unwrap_or_default()));
    let no_writers = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let rewritten = rewrite(&log);
    invalidate_index(&no_writers)?;
    no_writers.commit()?;
    rewritten.map_err(|error| {
        SqlError::new(format!(
            "an earlier flush failed, and {log:?} still cannot be flushed: {error}"
        ))
    })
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

/// Makes the next connection that reads or checkpoints rebuild the index from the log's valid frames.
///
/// The index has two copies of its header, which differ if a writer has crashed while updating them.
/// See <https://sqlite.org/walformat.html>. The caller must hold the write lock.
#[allow(unsafe_code, reason = "SQLite has no statement that starts a recovery")]
fn invalidate_index(connection: &Connection) -> SqlResult<()> {
    const REGION_BYTES: i32 = 32_768;
    const SECOND_IS_INIT: usize = 48 + 12;
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    let mut region = std::ptr::null_mut();
    let (name, control) = (c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER);
    // SAFETY: the connection is open and no other thread uses it. Its transaction keeps the file
    // open and the index's first region mapped, and nobody else writes the header without our lock.
    unsafe {
        ffi::sqlite3_file_control(connection.handle(), name, control, (&raw mut file).cast());
        let methods = file.as_ref().and_then(|file| file.pMethods.as_ref());
        let map = methods.filter(|methods| methods.iVersion >= 2);
        let map = map.and_then(|methods| methods.xShmMap);
        let code = map.map(|map| map(file, 0, REGION_BYTES, 0, &raw mut region));
        if code != Some(ffi::SQLITE_OK) || region.is_null() {
            return Err(SqlError::new("the index of the log cannot be mapped"));
        }
        region.cast::<u8>().add(SECOND_IS_INIT).write_volatile(0);
    }
    Ok(())
}
