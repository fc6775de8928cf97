//! The hook through which SQLite reports the WAL's length after a commit.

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
    // SAFETY: the connection is open and no other thread uses it. The hook never dereferences its
    // pointer arguments.
    unsafe { ffi::sqlite3_wal_hook(connection.handle(), Some(store), std::ptr::null_mut()) };
}

/// Takes the WAL's length in pages after this thread's last commit, or 0 if that wrote nothing.
pub(super) fn take_length() -> i64 {
    LENGTH.take().into()
}
