//! A container in which only the database's folder is writable.

use std::ffi::{CStr, c_char, c_int};
use std::process::Command;

use alkstore::{OnConflict, QueueOpts, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use rusqlite::ffi;

use crate::support::Files;

/// The environment variable that names the child process's writable folder.
const FOLDER: &str = "ALKSTORE_SQLITE_TEST_FOLDER";

/// Makes this process's SQLite see all other folders as read-only.
#[allow(
    unsafe_code,
    reason = "uses SQLite's interface for mocking system calls"
)]
fn mock_read_only_root() {
    type Access = unsafe extern "C" fn(*const c_char, c_int) -> c_int;
    unsafe extern "C" fn access(path: *const c_char, mode: c_int) -> c_int {
        let folder = std::env::var(FOLDER).expect("a folder");
        // SAFETY: SQLite passes a C string.
        unsafe {
            let is_inside = CStr::from_ptr(path)
                .to_bytes()
                .starts_with(folder.as_bytes());
            if is_inside || mode & libc::W_OK == 0 {
                libc::access(path, mode)
            } else {
                -1
            }
        }
    }
    // SAFETY: no connection is open yet, and SQLite casts the function back to its real type.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(std::ptr::null());
        let mock = std::mem::transmute::<Access, unsafe extern "C" fn()>(access);
        let set = (*vfs).xSetSystemCall.expect("the Unix VFS");
        assert_eq!(set(vfs, c"access".as_ptr(), Some(mock)), ffi::SQLITE_OK);
    }
}

#[test]
fn large_writes_need_no_writable_folder_but_that_of_the_database() {
    let files = Files::new();
    let output = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "temp_files::write_in_a_container", "--ignored"])
        .env(
            FOLDER,
            files.folder.path().canonicalize().expect("a folder"),
        )
        .output()
        .expect("a child");
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains("1 passed"), "{output}");
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn write_in_a_container() -> Result<(), Box<dyn std::error::Error>> {
    let Ok(folder) = std::env::var(FOLDER) else {
        return Ok(());
    };
    mock_read_only_root();
    let files = Files {
        folder: tempfile::tempdir_in(folder)?,
    };
    let pool = files.pool().await;
    let store: Store<Sqlite> = Store::new(SqliteOptions::new().over_pool(pool.clone()).await?);
    let queue = store.queue("q", QueueOpts::default())?.typed();
    // Changing one such job overflows the 64 KB of statement journal that SQLite keeps in memory.
    let payload = "x".repeat(200_000);
    queue.each([&payload; 20]).send().await?;
    let jobs = queue.claim_batch("w", 20).await?;
    assert_eq!(queue.ack_batch(&jobs).await?, 20);

    let mut own = pool.begin_with("BEGIN IMMEDIATE").await?;
    for letter in ["a", "b", "c"] {
        let payload = letter.repeat(200_000);
        let job = queue.job(&payload).unique("k", OnConflict::Replace);
        job.send_tx(&mut store.join_tx(&mut own)).await?;
    }
    Ok(own.commit().await?)
}
