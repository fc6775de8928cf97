//! Work that follows the drop of a call, and that the close of a store waits for.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::runtime::LONGEST_WAIT;

/// Time for which a close waits for a cleanup that needs only the database.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The cleanups of a store. Each running one is a receiver, and the value is the last of their deadlines.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cleanups(watch::Sender<Option<Instant>>);

impl Cleanups {
    /// Returns a cleanup that has not begun.
    pub(crate) fn prepare(&self) -> Cleanup {
        Cleanup(Arc::new((self.clone(), OnceLock::new())))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_closed()
    }

    /// Waits until each cleanup has ended or is overdue.
    pub(crate) async fn ended(&self) {
        let deadline = self.0.borrow().unwrap_or_else(Instant::now);
        let left = deadline.saturating_duration_since(Instant::now());
        tokio::time::timeout(left, self.0.closed()).await.ok();
    }
}

/// A cleanup, which lasts from its begin until its last clone is dropped. The work holds one, and its caller
/// begins it when it is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Cleanup(Arc<(Cleanups, OnceLock<watch::Receiver<Option<Instant>>>)>);

impl Cleanup {
    /// Makes a close wait, for at most `limit` from now.
    pub(crate) fn begin(&self, limit: Duration) {
        let (Cleanups(all), running) = &*self.0;
        let deadline = Some(Instant::now() + limit.min(LONGEST_WAIT));
        all.send_modify(|last| *last = deadline.max(*last));
        running.get_or_init(|| all.subscribe());
    }

    /// Returns a guard that begins the cleanup when it is dropped.
    pub(crate) fn begin_on_drop(&self, limit: Duration) -> BeginOnDrop {
        BeginOnDrop(self.clone(), limit)
    }
}

#[derive(Debug)]
pub(crate) struct BeginOnDrop(Cleanup, Duration);

impl Drop for BeginOnDrop {
    fn drop(&mut self) {
        self.0.begin(self.1);
    }
}
