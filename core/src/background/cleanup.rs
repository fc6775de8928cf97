//! Tracks cleanup after dropped calls, so that closing the store can wait for it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::runtime::LONGEST_WAIT;

/// How long closing the store waits for a cleanup that depends only on the database.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A store's running cleanups. The channel counts them, since each holds a receiver, and stores
/// their latest deadline.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cleanups(watch::Sender<Option<Instant>>);

impl Cleanups {
    /// Returns a cleanup that has not begun.
    pub(crate) fn prepare(&self) -> Cleanup {
        Cleanup(Arc::new(Registration {
            cleanups: self.clone(),
            running: OnceLock::new(),
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_closed()
    }

    /// Waits until all cleanups have finished or the latest deadline has passed.
    pub(crate) async fn ended(&self) {
        // A cleanup that is making progress may move the deadline meanwhile.
        loop {
            let deadline = *self.0.borrow();
            let left = deadline.map_or(Duration::ZERO, |at| {
                at.saturating_duration_since(Instant::now())
            });
            let has_ended = tokio::time::timeout(left, self.0.closed()).await.is_ok();
            if has_ended || *self.0.borrow() == deadline {
                return;
            }
        }
    }
}

/// A token that counts as running from [`Cleanup::begin`] until its last clone is dropped.
///
/// The task doing the work holds one clone. The caller's future holds another, and calls `begin`
/// when it is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Cleanup(Arc<Registration>);

#[derive(Debug)]
struct Registration {
    cleanups: Cleanups,
    /// Set when the cleanup begins. Closing the store waits for all such receivers to be dropped.
    running: OnceLock<watch::Receiver<Option<Instant>>>,
}

impl Cleanup {
    /// Makes closing the store wait for this cleanup, for at most `limit` from now.
    pub(crate) fn begin(&self, limit: Duration) {
        let Registration {
            cleanups: Cleanups(all),
            running,
        } = &*self.0;
        let deadline = Some(Instant::now() + limit.min(LONGEST_WAIT));
        all.send_modify(|last| *last = deadline.max(*last));
        running.get_or_init(|| all.subscribe());
    }

    /// Returns a guard that begins the cleanup when it is dropped.
    pub(crate) fn begin_on_drop(&self, limit: Duration) -> BeginOnDrop {
        BeginOnDrop {
            cleanup: self.clone(),
            limit,
        }
    }
}

#[derive(Debug)]
pub(crate) struct BeginOnDrop {
    cleanup: Cleanup,
    limit: Duration,
}

impl Drop for BeginOnDrop {
    fn drop(&mut self) {
        self.cleanup.begin(self.limit);
    }
}
