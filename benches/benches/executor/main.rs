//! Time for which a poll blocks an executor thread, on SQLite: under load, and while another
//! process holds the write lock.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench executor -- --only polls
//! ```
//!
//! Sections are `polls` and `held`.
//!
//! # Results
//!
//! Measured on two cores: `polls` on Intel Xeon, and `held` on AMD EPYC.
//!
//! Outside a transaction, SQLite statements run on the calling thread, so they briefly block
//! Tokio's executor. For each runtime, this benchmark times over 400,000 polls of 64 tasks that
//! enqueue, claim, ack and publish. Times are in milliseconds, and exclude waiting for a CPU.
//!
//! | Runtime | Median | p99 | p99.9 | Longest |
//! |---|---:|---:|---:|---:|
//! | Two worker threads | 0.016 | 0.52 | 1.3 | 5.5 |
//! | Current thread | 0.013 | 0.41 | 1.1 | 4.8 |
//!
//! On AMD EPYC, one enqueue's poll took 29 ms, and we don't know why.
//! A poll can be slow if it waits for a checkpoint's `fsync`, or for a thread that was
//! preempted while holding SQLite's WAL index mutex. When another process holds the write lock for
//! two seconds, reads and timers continue and all writes succeed afterwards. The longest poll in
//! that test took 9 ms.

#![allow(deprecated, reason = "they take the same path as their successors")]
#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    missing_docs,
    reason = "a bench prints its results, and panics if it cannot measure"
)]
#![forbid(unsafe_code)]

mod held;
mod polls;
mod timed;

use alkstore::Store;
use alkstore_benches::Arguments;
use alkstore_sqlite::Sqlite;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Number of concurrent tasks.
const TASKS: usize = 64;

fn main() {
    if held::hold_lock_if_child() {
        return;
    }
    let arguments = Arguments::from_command_line();
    if arguments.includes("polls") {
        polls::polls(&arguments);
    }
    if arguments.includes("held") {
        held::held(&arguments);
    }
}

/// Creates the measured runtimes, each with its name in the tables.
fn runtimes() -> [(&'static str, Runtime); 2] {
    let multi_thread = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let current_thread = Builder::new_current_thread().enable_all().build();
    [
        ("two workers", multi_thread.expect("the runtime starts")),
        (
            "current_thread",
            current_thread.expect("the runtime starts"),
        ),
    ]
}

/// Opens a database in a temporary file with the engine's defaults (`synchronous = NORMAL`).
/// Returns the folder, the path and the store.
async fn open() -> (TempDir, String, Store<Sqlite>) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("executor.db");
    let path = path.to_str().expect("the path is UTF-8").to_owned();
    let store = Store::<Sqlite>::open(&path).await;
    (folder, path, store.expect("the database opens"))
}
