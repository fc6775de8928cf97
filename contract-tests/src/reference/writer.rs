//! The lock of the writer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// The lock that one writer holds at a time. It is never handed over, so a future that is not
/// polled blocks no other.
#[derive(Debug, Default)]
pub(super) struct Writer {
    held: AtomicBool,
    released: Notify,
}

/// The guard of the lock. Dropping it lets others write.
#[derive(Debug)]
pub(super) struct WriterGuard(Arc<Writer>);

impl Writer {
    pub(super) fn is_held(&self) -> bool {
        self.held.load(Ordering::Acquire)
    }

    /// Lets others write. Only a fault does this before the guard is dropped.
    pub(super) fn release(&self) {
        self.held.store(false, Ordering::Release);
        self.released.notify_waiters();
    }

    /// Waits for the lock.
    pub(super) async fn acquire(self: Arc<Self>) -> WriterGuard {
        loop {
            let released = self.released.notified();
            if !self.held.swap(true, Ordering::AcqRel) {
                return WriterGuard(Arc::clone(&self));
            }
            released.await;
        }
    }
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}
