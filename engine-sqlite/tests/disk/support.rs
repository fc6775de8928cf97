//! The slow disk, a database on it, and child processes.

use std::ffi::c_int;
use std::process::{Command, Stdio};
use std::time::Duration;

use alkstore::Store;
use alkstore_sqlite::{Sqlite, SqliteOptions};
use tempfile::TempDir;

/// Environment variable with the database of a child process.
pub(crate) const DATABASE: &str = "ALKSTORE_SQLITE_TEST_DATABASE";

#[allow(unsafe_code, reason = "replaces the function of the C library")]
#[unsafe(no_mangle)]
extern "C" fn fsync(_file: c_int) -> c_int {
    std::thread::sleep(Duration::from_millis(35));
    0
}

#[allow(unsafe_code, reason = "replaces the function of the C library")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}

/// Returns a temporary folder, and the path of a database in it.
pub(crate) fn database() -> (TempDir, String) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("app.db").display().to_string();
    (folder, path)
}

pub(crate) async fn open(path: &str, options: SqliteOptions) -> Store<Sqlite> {
    Store::new(options.open(path).await.expect("it opens"))
}

pub(crate) fn size(path: &str) -> u64 {
    std::fs::metadata(path).expect("a file").len()
}

/// Returns the command that runs an ignored test of this program.
pub(crate) fn child(test: &str, path: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", test, "--ignored", "--nocapture"]);
    command.env(DATABASE, path).stdout(Stdio::piped());
    command
}
