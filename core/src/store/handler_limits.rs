//! Concurrency limits shared by all of a store's workers.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::suspect_lock::SuspectLock;

/// Limits on the handlers that run at the same time.
#[derive(Debug)]
pub(crate) struct HandlerLimits {
    max_transactions: usize,
    transactions: Arc<Semaphore>,
    /// Isolates jobs whose previous lease expired. See `worker/jobs/producer/suspects.rs`.
    pub(crate) suspect_lock: Arc<SuspectLock>,
}

impl HandlerLimits {
    /// Keeps a fifth of the connections free of handler transactions, for the application's use.
    ///
    /// A single connection has to be shared. Handlers then queue on the semaphore instead of the
    /// connection, so the application waits for at most one of them.
    pub(super) fn new(connections: Option<usize>) -> Self {
        let connections = connections.unwrap_or(usize::MAX);
        let reserved = connections.div_ceil(5);
        let max_transactions = (connections - reserved).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            max_transactions,
            transactions: Arc::new(Semaphore::new(max_transactions)),
            suspect_lock: Arc::default(),
        }
    }

    /// Returns the number of handlers that may be in a transaction.
    pub(crate) fn max_transactions(&self) -> usize {
        self.max_transactions
    }

    pub(crate) fn has_free_permit(&self) -> bool {
        self.transactions.available_permits() > 0
    }

    /// Waits for a permit to begin a handler transaction.
    pub(crate) async fn transaction_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.transactions).acquire_owned().await.ok()
    }

    /// Waits for one permit, then takes any others that are free, up to `max` in total.
    pub(crate) async fn transaction_permits(&self, max: usize) -> Option<OwnedSemaphorePermit> {
        let mut permits = self.transaction_permit().await?;
        let free = (1..max).map_while(|_| Arc::clone(&self.transactions).try_acquire_owned().ok());
        free.for_each(|permit| permits.merge(permit));
        Some(permits)
    }
}
