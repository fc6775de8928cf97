//! SQLite's disk: this program replaces the C library's functions that write and sync.

#![allow(unsafe_code, reason = "replaces functions of the C library")]

use std::ffi::{c_int, c_long, c_void};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::journal::{Note, now};

const LOG_HEADER: u64 = 32;
/// A header and a page of the default size.
const FRAME: u64 = 24 + 4096;

static WRITES_LEFT: AtomicI64 = AtomicI64::new(i64::MAX);
static SYNCS: Mutex<Syncs> = Mutex::new(Syncs::Working);
static REPORTS_SYNCS: AtomicBool = AtomicBool::new(false);

/// What happens to a sync of the log that starts now.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Syncs {
    Working,
    /// It ends when this state does.
    Slow,
    /// It doesn't end unless the disk works again.
    Stalled,
}

/// The end of the frames in a write-ahead log. SQLite reuses the file, with a new salt each time,
/// so its length does not tell.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LogEnd {
    salt: [u8; 8],
    bytes: u64,
}

impl LogEnd {
    /// Reads the end, unless the log has no header. SQLite has no lock on this file to lose.
    pub(crate) fn of(log: &Path) -> Option<Self> {
        let file = File::open(log).ok()?;
        let salt_at = |offset| {
            let mut salt = [0; 8];
            file.read_exact_at(&mut salt, offset).ok().map(|()| salt)
        };
        let (salt, length) = (salt_at(16)?, file.metadata().ok()?.len());
        let (mut low, mut high) = (0, length.saturating_sub(LOG_HEADER) / FRAME);
        while low < high {
            let middle = u64::midpoint(low, high);
            if salt_at(LOG_HEADER + middle * FRAME + 8) == Some(salt) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Some(Self {
            salt,
            bytes: LOG_HEADER + low * FRAME,
        })
    }
}

/// Truncates a log that nobody has open, and returns the bytes lost. `keep` chooses how many of the
/// unsynced bytes survive. A sync covers the whole file, whichever process wrote to it.
pub(crate) fn cut(
    log: &Path,
    syncs: impl Iterator<Item = LogEnd>,
    keep: impl FnOnce(u64) -> u64,
) -> Result<u64> {
    let Some(end) = LogEnd::of(log) else {
        return Ok(0);
    };
    let synced = syncs
        .filter(|sync| sync.salt == end.salt)
        .map(|sync| sync.bytes)
        .max();
    let synced = synced.unwrap_or(0).min(end.bytes);
    let length = synced + keep(end.bytes - synced);
    File::options().write(true).open(log)?.set_len(length)?;
    Ok(end.bytes - length)
}

pub(crate) fn allow_writes(writes: i64) {
    WRITES_LEFT.store(writes, Relaxed);
}

fn syncs() -> Syncs {
    *SYNCS.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn set_syncs(syncs: Syncs) {
    *SYNCS.lock().unwrap_or_else(PoisonError::into_inner) = syncs;
}

pub(crate) fn report_syncs() {
    REPORTS_SYNCS.store(true, Relaxed);
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    // A sync only covers what was written before it started, so we find the end before we wait.
    let (at, state) = (now(), syncs());
    if REPORTS_SYNCS.load(Relaxed)
        && let Ok(path) = fs::read_link(format!("/proc/self/fd/{file}"))
        && path.to_string_lossy().ends_with("-wal")
        && let Some(end) = LogEnd::of(&path)
    {
        while state != Syncs::Working && syncs() == state {
            std::thread::sleep(Duration::from_millis(5));
        }
        Note::Synced { end, at }.send();
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}

#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(file: c_int, data: *const c_void, bytes: usize, at: i64) -> c_long {
    if WRITES_LEFT.fetch_sub(1, Relaxed) > 0 {
        // SAFETY: the caller's arguments go unchanged to the system call that it meant.
        return unsafe { libc::syscall(libc::SYS_pwrite64, file, data, bytes, at) };
    }
    Note::WriteRefused.send();
    // SAFETY: each thread has an `errno` for as long as it runs.
    unsafe { *libc::__errno_location() = libc::ENOSPC };
    -1
}

#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(file: c_int, data: *const c_void, bytes: usize, at: i64) -> c_long {
    // SAFETY: both functions have the same contract.
    unsafe { pwrite64(file, data, bytes, at) }
}
