//! Checkpoints: copying the write-ahead log into the database.
//!
//! SQLite itself would do this within a commit, which would block an executor thread on the disk.
//! Here writers only report that the log has grown, and a thread runs the [`Checkpointer`].
//! Lengths are in bytes.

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

/// Growth of the log after which a checkpoint runs. Others write slowly while the kernel flushes these
/// pages, so there are few.
const INTERVAL: i64 = 250 * 4096;

/// Length from which writers are paused to restart the log.
const MAX_LENGTH: i64 = 4000 * 4096;

/// Shortest time between two measurements of the log for writes in transactions.
const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

/// Starts checkpoints when the log has grown.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    page_size: i64,
    /// Length at the last request for a checkpoint.
    requested: AtomicI64,
    measured: Mutex<Option<Instant>>,
    shared: Arc<Shared>,
    /// Started with the first checkpoint.
    thread: Mutex<Option<Thread>>,
}

/// State that the writers share with the thread.
#[derive(Debug, Default)]
struct Shared {
    /// Length that a commit has reported and the thread has not yet taken, or 0.
    reported: AtomicI64,
    /// Length beyond [`MAX_LENGTH`] that is tolerated, because a restart has failed.
    tolerated: AtomicI64,
    /// The log grows faster than the disk takes it.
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

    /// Returns the number of pages from which the commit of a `Tx` runs a checkpoint itself. That serves
    /// attached databases, and processes that end before their thread has run.
    pub(crate) fn fallback_pages(&self) -> i64 {
        3 * MAX_LENGTH / self.page_size
    }

    /// Tells whether the thread is pausing the writers.
    pub(crate) fn is_restarting(&self) -> bool {
        self.shared.is_restarting.load(Relaxed)
    }

    /// Tells whether a restart is overdue, because an earlier checkpoint still waits for the disk.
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

    /// Stops the thread. Returns a receiver that is closed when its connection is.
    pub(crate) fn stop(&self) -> Option<oneshot::Receiver<()>> {
        locked(&self.thread).take().map(|thread| thread.ended)
    }
}

impl Database {
    /// Checks the length of the log after a commit by this thread on the connection that writes.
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

    /// Checks the length of the log for a write on a connection of sqlx, which does not report it.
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

    /// Wakes the thread; `false` if it cannot start.
    fn signal_checkpointer(&self) -> bool {
        let mut thread = locked(&self.checkpoints.thread);
        if thread.is_none() && !self.is_closed() {
            *thread = Checkpointer::new(self).and_then(start);
        }
        if let Some(thread) = &*thread {
            // A signal that finds another one waiting adds nothing.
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
