//! Background checkpoints, which copy the write-ahead log (WAL) into the database file.
//!
//! SQLite's automatic checkpoints run inside a commit, where they would block an executor thread on
//! disk I/O. Instead, writers report the WAL's length and a dedicated thread runs the
//! [`Checkpointer`]. If that thread falls behind, writers are throttled.
//!
//! Lengths are in bytes. `docs/decisions/sqlite.md` has the measurements behind the thresholds.

mod checkpointer;
mod hook;
mod statement;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use alkstore::engine::locked;
use rusqlite::Connection;
use tokio::sync::oneshot;

use self::checkpointer::Checkpointer;
use self::statement::Mode;
use crate::database::Database;

/// WAL growth between passive checkpoints. Kept small because large flushes slow writers down.
const INTERVAL: i64 = 250 * 4096;

/// The length at which writers are paused so that the WAL can be restarted.
const MAX_LENGTH: i64 = 4000 * 4096;

/// Limits how often writes through sqlx check the WAL's file size.
const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

/// The writers' handle to the checkpoint thread.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    page_size: i64,
    /// The WAL's length when a checkpoint was last requested.
    requested: AtomicI64,
    measured: Mutex<Option<Instant>>,
    shared: Arc<Shared>,
    /// Started with the first checkpoint.
    thread: Mutex<Option<Thread>>,
}

/// State that the writers share with the thread.
#[derive(Debug, Default)]
struct Shared {
    /// The latest length reported by a commit. The thread resets it to 0 when reading it.
    reported: AtomicI64,
    /// How far beyond [`MAX_LENGTH`] the WAL may grow before a failed restart is retried.
    tolerated: AtomicI64,
    /// Whether the WAL is growing faster than checkpoints can copy it.
    is_behind: AtomicBool,
    is_restarting: AtomicBool,
}

#[derive(Debug)]
struct Thread {
    signals: SyncSender<()>,
    /// Closed when the thread has closed its connection.
    ended: oneshot::Receiver<()>,
}

impl Checkpoints {
    /// Replaces the automatic checkpoints of a connection.
    pub(crate) fn take_over(connection: &Connection) -> Self {
        hook::set(connection);
        let page_size = connection.query_row("PRAGMA page_size", [], |row| row.get(0));
        Self {
            page_size: page_size.unwrap_or(4096),
            requested: AtomicI64::new(0),
            measured: Mutex::default(),
            shared: Arc::default(),
            thread: Mutex::default(),
        }
    }

    /// Returns the automatic checkpoint threshold for the `Tx` connection, in pages. This fallback
    /// covers attached databases, and processes that exit before the checkpoint thread runs.
    pub(crate) fn fallback_pages(&self) -> i64 {
        3 * MAX_LENGTH / self.page_size
    }

    /// Returns whether the thread is pausing the writers.
    pub(crate) fn is_restarting(&self) -> bool {
        self.shared.is_restarting.load(Relaxed)
    }

    /// Returns whether a restart is overdue because a checkpoint is still waiting for the disk.
    pub(crate) fn is_behind(&self) -> bool {
        self.shared.is_behind.load(Relaxed)
    }

    /// Waits while the thread is behind, up to `limit`.
    pub(crate) async fn catch_up(&self, limit: Duration) {
        let begun = Instant::now();
        while self.is_behind() && begun.elapsed() < limit {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops the thread. The returned channel closes once the thread has closed its connection.
    pub(crate) fn stop(&self) -> Option<oneshot::Receiver<()>> {
        locked(&self.thread).take().map(|thread| thread.ended)
    }
}

impl Database {
    /// Requests a checkpoint if the WAL has grown enough. Must run on the thread that has just
    /// committed on the write connection, because the hook stores the length in a thread-local.
    pub(crate) fn check_log_after_commit(&self, connection: &Connection) {
        let Checkpoints {
            page_size,
            requested,
            shared,
            ..
        } = &self.checkpoints;
        let (length, last) = (hook::take_length() * page_size, requested.load(Relaxed));
        if length == 0 || (last..last + INTERVAL).contains(&length) {
            return;
        }
        requested.store(length, Relaxed);
        if length < INTERVAL {
            // SQLite has restarted the log.
            return;
        }
        shared.reported.store(length, Relaxed);
        let is_behind = length >= 2 * MAX_LENGTH + shared.tolerated.load(Relaxed);
        shared.is_behind.store(is_behind, Relaxed);
        if !self.signal_checkpointer() && length >= MAX_LENGTH {
            shared.is_behind.store(false, Relaxed);
            statement::run(connection, Mode::Restart, Duration::ZERO);
        }
    }

    /// Requests a checkpoint based on file size, since sqlx doesn't report the WAL's length.
    pub(crate) fn check_log_for_tx(&self) {
        let mut measured = locked(&self.checkpoints.measured);
        if measured.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
            return;
        }
        *measured = Some(Instant::now());
        drop(measured);
        if self.location.identity.log_bytes() >= MAX_LENGTH {
            self.signal_checkpointer();
        }
    }

    /// Wakes the thread, starting it if necessary. Returns `false` if it can't be started.
    fn signal_checkpointer(&self) -> bool {
        let mut thread = locked(&self.checkpoints.thread);
        if thread.is_none() && !self.is_closed() {
            *thread = Checkpointer::new(self).and_then(start);
        }
        if let Some(thread) = &*thread {
            // If the channel is full, the thread is already due to run.
            thread.signals.try_send(()).ok();
        }
        thread.is_some()
    }
}

fn start(mut checkpointer: Checkpointer) -> Option<Thread> {
    let (signals, receiver) = sync_channel(1);
    let (has_ended, ended) = oneshot::channel();
    let run = move || {
        while receiver.recv().is_ok() {
            checkpointer.run();
        }
        drop(checkpointer);
        drop(has_ended);
    };
    let name = "alkstore-sqlite-checkpoint".to_owned();
    thread::Builder::new().name(name).spawn(run).ok()?;
    Some(Thread { signals, ended })
}
