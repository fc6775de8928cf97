//! Tracks cleanup after dropped calls, so that closing the store can wait for it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::runtime::LONGEST_WAIT;

/// How long closing the store waits for a cleanup that depends only on the database.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A store's running cleanups. The channel counts them, since each holds a receiver, and stores
/// their deadlines.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cleanups(watch::Sender<Deadlines>);

#[derive(Debug, Default)]
struct Deadlines {
    latest: Option<Instant>,
    /// Unlike `latest`, this also applies to a wait that has already begun.
    prolonged: Option<Instant>,
}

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
        let mut deadline = self.0.borrow().latest;
        while let Some(left) = deadline.and_then(|at| at.checked_duration_since(Instant::now())) {
            if tokio::time::timeout(left, self.0.closed()).await.is_ok() {
                return;
            }
            deadline = self.0.borrow().prolonged.filter(|at| Some(*at) > deadline);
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
    running: OnceLock<watch::Receiver<Deadlines>>,
}

impl Cleanup {
    /// Makes closing the store wait for this cleanup, for at most `limit` from now.
    pub(crate) fn begin(&self, limit: Duration) {
        let Registration {
            cleanups: Cleanups(all),
            running,
        } = &*self.0;
        let deadline = Some(Instant::now() + limit.min(LONGEST_WAIT));
        all.send_modify(|deadlines| deadlines.latest = deadline.max(deadlines.latest));
        running.get_or_init(|| all.subscribe());
    }

    /// Like [`Cleanup::begin`], but also prolongs a wait that has begun. Only call this after making progress on a
    /// finite amount of work, or closing the store may never end.
    pub(crate) fn prolong(&self, limit: Duration) {
        self.begin(limit);
        let Cleanups(all) = &self.0.cleanups;
        all.send_modify(|deadlines| deadlines.prolonged = Some(Instant::now() + limit));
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Callers can keep dropping futures while the store waits to close.
    #[tokio::test]
    async fn cleanups_that_keep_beginning_do_not_prolong_the_wait() {
        let cleanups = Cleanups::default();
        let stuck = cleanups.prepare();
        let keep_beginning = async {
            for _ in 0..500 {
                stuck.begin(Duration::from_millis(200));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            () = keep_beginning => panic!("the wait has outlasted its deadline"),
            () = cleanups.ended() => assert!(!cleanups.is_empty()),
        }
    }
}
