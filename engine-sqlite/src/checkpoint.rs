//! Background checkpoints, which copy the write-ahead log (WAL) into the database file.
//!
//! SQLite's automatic checkpoints run inside a commit, where they would block an executor thread on
//! disk I/O. Instead, writers report the WAL's length and a dedicated thread runs the
//! [`Checkpointer`]. If that thread falls behind, writers are throttled.
//!
//! Lengths are in bytes. `docs/decisions/sqlite.md` explains the thresholds.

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

pub(crate) use self::checkpointer::Checkpointer;
use self::statement::{Mode, WalStatus};
use crate::flush::Flusher;
use crate::identity::Identity;

/// WAL growth between passive checkpoints. Kept small because large flushes slow writers down.
const PASSIVE_CHECKPOINT_BYTES: i64 = 250 * 4096;

/// The length at which writers are paused so that the WAL can be restarted.
const RESTART_BYTES: i64 = 4000 * 4096;

/// Limits how often writes through sqlx check the WAL's file size.
const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

/// The writers' handle to the checkpoint thread.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    page_size: i64,
    /// The WAL's length when a checkpoint was last requested.
    requested_length: AtomicI64,
    measured_at: Mutex<Option<Instant>>,
    shared: Arc<Shared>,
    /// Started with the first checkpoint.
    thread: Mutex<Option<Thread>>,
}

/// State that the writers share with the thread.
#[derive(Debug, Default)]
struct Shared {
    /// The latest length reported by a commit. The thread resets it to 0 when reading it.
    reported_length: AtomicI64,
    /// How far beyond [`RESTART_BYTES`] the WAL may grow before a failed restart is retried.
    extra_allowance: AtomicI64,
    /// Whether the WAL is growing faster than checkpoints can copy it.
    is_behind: AtomicBool,
    is_restarting: AtomicBool,
}

/// Reports that the WAL is being restarted. Only the holder of the writer lock may have one.
pub(crate) struct Restarting(Arc<Shared>);

impl Restarting {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.is_restarting.store(true, Relaxed);
        Self(Arc::clone(shared))
    }
}

impl Drop for Restarting {
    fn drop(&mut self) {
        self.0.is_restarting.store(false, Relaxed);
    }
}

#[derive(Debug)]
struct Thread {
    signals: SyncSender<()>,
    /// Closed when the thread has closed its connection.
    exited: oneshot::Receiver<()>,
}

impl Checkpoints {
    /// Replaces the automatic checkpoints of a connection.
    pub(crate) fn install(connection: &Connection) -> Self {
        hook::set(connection);
        let page_size = connection.query_row("PRAGMA page_size", [], |row| row.get(0));
        Self {
            page_size: page_size.unwrap_or(4096),
            requested_length: AtomicI64::new(0),
            measured_at: Mutex::default(),
            shared: Arc::default(),
            thread: Mutex::default(),
        }
    }

    /// Returns the automatic checkpoint threshold for the `Tx` connection, in pages. This fallback
    /// covers attached databases, and processes that exit before the checkpoint thread runs.
    pub(crate) fn fallback_pages(&self) -> i64 {
        3 * RESTART_BYTES / self.page_size
    }

    /// Returns whether a restart of the WAL is pausing the writers.
    pub(crate) fn is_restarting(&self) -> bool {
        self.shared.is_restarting.load(Relaxed)
    }

    /// Reports a restart until the guard is dropped.
    pub(crate) fn set_restarting(&self) -> Restarting {
        Restarting::new(&self.shared)
    }

    /// Returns whether a restart is overdue because a checkpoint is still waiting for the disk.
    pub(crate) fn is_behind(&self) -> bool {
        self.shared.is_behind.load(Relaxed)
    }

    /// Waits while the thread is behind, up to `limit`.
    pub(crate) async fn catch_up(&self, limit: Duration) {
        let started = Instant::now();
        while self.is_behind() && started.elapsed() < limit {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops the thread. The returned channel closes once the thread has closed its connection.
    pub(crate) fn stop(&self) -> Option<oneshot::Receiver<()>> {
        locked(&self.thread).take().map(|thread| thread.exited)
    }

    /// Requests a checkpoint if the WAL has grown enough. Must run on the thread that has just
    /// committed on the write connection, because the hook stores the length in a thread-local.
    pub(crate) fn check_after_commit(
        &self,
        connection: &Connection,
        flusher: &Flusher,
        new_checkpointer: impl FnOnce() -> Option<Checkpointer>,
    ) {
        let Self {
            page_size,
            requested_length,
            shared,
            ..
        } = self;
        let length = hook::take_length() * page_size;
        let last = requested_length.load(Relaxed);
        if length == 0 || (last..last + PASSIVE_CHECKPOINT_BYTES).contains(&length) {
            return;
        }
        requested_length.store(length, Relaxed);
        if length < PASSIVE_CHECKPOINT_BYTES {
            // SQLite has restarted the log.
            return;
        }
        shared.reported_length.store(length, Relaxed);
        let is_behind = length >= 2 * RESTART_BYTES + shared.extra_allowance.load(Relaxed);
        shared.is_behind.store(is_behind, Relaxed);
        if !self.signal_checkpointer(new_checkpointer) && length >= RESTART_BYTES {
            shared.is_behind.store(false, Relaxed);
            checkpoint(connection, flusher, Mode::Restart, Duration::ZERO);
        }
    }

    /// Requests a checkpoint based on file size, since sqlx doesn't report the WAL's length.
    pub(crate) fn check_file_size(
        &self,
        identity: &Identity,
        new_checkpointer: impl FnOnce() -> Option<Checkpointer>,
    ) {
        let mut measured_at = locked(&self.measured_at);
        if measured_at.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL) {
            return;
        }
        *measured_at = Some(Instant::now());
        drop(measured_at);
        if identity.wal_bytes() >= RESTART_BYTES {
            self.signal_checkpointer(new_checkpointer);
        }
    }

    /// Wakes the thread, starting it if necessary. Returns `false` if it can't be started.
    fn signal_checkpointer(&self, new_checkpointer: impl FnOnce() -> Option<Checkpointer>) -> bool {
        let mut thread = locked(&self.thread);
        if thread.is_none() {
            *thread = new_checkpointer().and_then(start);
        }
        if let Some(thread) = &*thread {
            // If the channel is full, the thread is already due to run.
            thread.signals.try_send(()).ok();
        }
        thread.is_some()
    }
}

/// Returns `None` on failure. After a failed flush the log may contain garbage, so nothing is copied.
fn checkpoint(
    connection: &Connection,
    flusher: &Flusher,
    mode: Mode,
    wait: Duration,
) -> Option<WalStatus> {
    flusher.check().ok()?;
    let status = statement::run(connection, mode, wait);
    status.inspect_err(|failure| flusher.note(failure)).ok()
}

fn start(mut checkpointer: Checkpointer) -> Option<Thread> {
    let (signals, receiver) = sync_channel(1);
    let (exit_sender, exited) = oneshot::channel();
    let run = move || {
        while receiver.recv().is_ok() {
            checkpointer.run();
        }
        drop(checkpointer);
        drop(exit_sender);
    };
    let name = "alkstore-sqlite-checkpoint".to_owned();
    thread::Builder::new().name(name).spawn(run).ok()?;
    Some(Thread { signals, exited })
}
