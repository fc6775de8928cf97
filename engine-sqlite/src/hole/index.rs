//! The header of SQLite's index of the log, which every connection maps from the `-shm` file.
//!
//! <https://sqlite.org/walformat.html> has the layout. SQLite locks bytes 120 to 127, but never reads
//! or writes them, so we keep two counts there. They start at 0 whenever the database is first opened.

#![allow(unsafe_code, reason = "SQLite has no statement for any of this")]

use std::ffi::c_int;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use rusqlite::{Connection, ffi};

use crate::error::{SqlError, SqlResult};

const REGION_BYTES: c_int = 32_768;
/// The write lock is number 0, and the checkpoint lock follows it.
const WRITE_AND_CHECKPOINT_LOCKS: (c_int, c_int) = (0, 2);

// Positions in the header, in words of four bytes.
const HEADER_WORDS: usize = 136 / 4;
/// Each of the two copies of the header has a word that holds its `isInit` flag.
const IS_INIT: [usize; 2] = [12 / 4, 60 / 4];
const FRAMES: usize = 16 / 4;
const FAILURES: usize = 120 / 4;
/// One more than the number of failures at the last repair, or 0 if there has been no repair.
const REPAIRED: usize = 124 / 4;

type Lock = unsafe extern "C" fn(*mut ffi::sqlite3_file, c_int, c_int, c_int) -> c_int;

/// One connection's view of the header.
pub(crate) struct Index<'c> {
    words: &'c [AtomicU32; HEADER_WORDS],
    file: *mut ffi::sqlite3_file,
    lock: Lock,
}

impl<'c> Index<'c> {
    /// The connection must have opened the log, which its first read does.
    pub(crate) fn of(connection: &'c Connection) -> SqlResult<Self> {
        let unmapped = || SqlError::new("the index of the log cannot be mapped");
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        let mut region = std::ptr::null_mut();
        let (name, control) = (c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER);
        // SAFETY: the connection is open, and no other thread uses it. Its file and the index's first
        // region live as long as it does, and the region is aligned to a page.
        unsafe {
            ffi::sqlite3_file_control(connection.handle(), name, control, (&raw mut file).cast());
            let methods = file.as_ref().and_then(|file| file.pMethods.as_ref());
            let methods = methods.filter(|methods| methods.iVersion >= 2);
            let methods = methods.and_then(|methods| methods.xShmMap.zip(methods.xShmLock));
            let (map, lock) = methods.ok_or_else(unmapped)?;
            check(map(file, 0, REGION_BYTES, 0, &raw mut region))?;
            let words = region.cast::<[AtomicU32; HEADER_WORDS]>().as_ref();
            let words = words.ok_or_else(unmapped)?;
            Ok(Self { words, file, lock })
        }
    }

    /// Returns how many flushes have failed, in any store on the database.
    pub(crate) fn failures(&self) -> u32 {
        self.words[FAILURES].load(SeqCst)
    }

    pub(crate) fn add_failure(&self) {
        self.words[FAILURES].fetch_add(1, SeqCst);
    }

    pub(super) fn is_repaired(&self, failures: u32) -> bool {
        self.words[REPAIRED].load(SeqCst) > failures
    }

    /// Records a repair that began when there had been this many failures.
    pub(super) fn set_repaired(&self, failures: u32) {
        self.words[REPAIRED].fetch_max(failures.saturating_add(1), SeqCst);
    }

    pub(super) fn has_commits(&self) -> bool {
        self.words[FRAMES].load(SeqCst) > 0
    }

    /// Runs `work` under SQLite's write lock, and then marks the header as uninitialized. The next read
    /// or checkpoint rebuilds the index from the log's valid frames, and no open read can become a write.
    ///
    /// We take the checkpoint lock too. The rebuild needs it, so a slow checkpoint would block all reads.
    pub(super) fn invalidate_after<T>(&self, work: impl FnOnce() -> T) -> SqlResult<T> {
        let (first, count) = WRITE_AND_CHECKPOINT_LOCKS;
        // SAFETY: the file is open, and its connection is idle for as long as we borrow it.
        let lock = |action| unsafe {
            (self.lock)(self.file, first, count, action | ffi::SQLITE_SHM_EXCLUSIVE)
        };
        check(lock(ffi::SQLITE_SHM_LOCK))?;
        let result = work();
        for word in IS_INIT {
            self.words[word].store(0, SeqCst);
        }
        check(lock(ffi::SQLITE_SHM_UNLOCK))?;
        Ok(result)
    }
}

fn check(code: c_int) -> SqlResult<()> {
    match code {
        ffi::SQLITE_OK => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None).into()),
    }
}
