//! The hook by which SQLite reports the length of the log after a commit.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};

use rusqlite::{Connection, ffi};

thread_local! {
    static LENGTH: Cell<c_int> = const { Cell::new(0) };
}

/// Sets the hook, which replaces the automatic checkpoints of the connection.
#[allow(
    unsafe_code,
    reason = "rusqlite's wrapper is missing or different in some of the supported versions"
)]
pub(super) fn set(connection: &Connection) {
    extern "C" fn store(
        _: *mut c_void,
        _: *mut ffi::sqlite3,
        _: *const c_char,
        pages: c_int,
    ) -> c_int {
        LENGTH.set(pages);
        ffi::SQLITE_OK
    }
    // SAFETY: the connection is open and no other thread uses it. The hook reads none of its pointers.
    unsafe { ffi::sqlite3_wal_hook(connection.handle(), Some(store), std::ptr::null_mut()) };
}

/// Takes the length in pages after the last commit on this thread; 0 if it has written nothing.
pub(super) fn take_length() -> i64 {
    LENGTH.take().into()
}
