//! Replaces the C library's functions that write and flush, for files on a [`Disk`].

#![allow(unsafe_code, reason = "replaces functions of the C library")]

use std::ffi::{c_int, c_long, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::Disk;

fn find(file: c_int) -> Option<(Arc<Disk>, PathBuf)> {
    let path = std::fs::read_link(format!("/proc/self/fd/{file}")).ok()?;
    Some((Disk::with_file(&path)?, path))
}

fn fail(error: c_int) -> c_int {
    // SAFETY: each thread has an `errno` for as long as it runs.
    unsafe { *libc::__errno_location() = error };
    -1
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    let Some((disk, path)) = find(file) else {
        return 0;
    };
    // SAFETY: the caller keeps the descriptor open, and we don't close it.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(file) });
    match disk.flush(&file, &path) {
        true => 0,
        false => fail(libc::EIO),
    }
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}

/// Returns `false` if the disk is full.
fn may_write(file: c_int, at: impl FnOnce() -> i64, bytes: usize) -> bool {
    let found = Disk::is_any_faulty().then(|| find(file)).flatten();
    found.is_none_or(|(disk, path)| disk.write(&path, usize::try_from(at()).unwrap_or(0), bytes))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(file: c_int, data: *const c_void, bytes: usize, at: i64) -> c_long {
    if !may_write(file, || at, bytes) {
        return fail(libc::ENOSPC).into();
    }
    // SAFETY: the caller's arguments go unchanged to the system call that it meant.
    unsafe { libc::syscall(libc::SYS_pwrite64, file, data, bytes, at) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(file: c_int, data: *const c_void, bytes: usize, at: i64) -> c_long {
    // SAFETY: both functions have the same contract.
    unsafe { pwrite64(file, data, bytes, at) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, data: *const c_void, bytes: usize) -> c_long {
    // SAFETY: this only reads the descriptor's position.
    let at = || unsafe { libc::lseek(file, 0, libc::SEEK_CUR) };
    if !may_write(file, at, bytes) {
        return fail(libc::ENOSPC).into();
    }
    // SAFETY: the caller's arguments go unchanged to the system call that it meant.
    unsafe { libc::syscall(libc::SYS_write, file, data, bytes) }
}
