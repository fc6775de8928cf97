//! Concurrency limits shared by all of a store's workers.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, RwLock, Semaphore};

/// Limits on the handlers that run at the same time.
#[derive(Debug)]
pub(crate) struct Turns {
    max_transactions: usize,
    transactions: Arc<Semaphore>,
    /// Isolates jobs whose previous lease expired. See `worker/jobs/producer/suspects.rs`.
    pub(crate) lapsed: Arc<RwLock<()>>,
}

impl Turns {
    /// Keeps a fifth of the connections free of handler transactions, for the application's use.
    ///
    /// A single connection has to be shared. Handlers then queue on the semaphore instead of the
    /// connection, so the application waits for at most one of them.
    pub(super) fn new(connections: Option<usize>) -> Self {
        let connections = connections.unwrap_or(usize::MAX);
        let max_transactions =
            (connections - connections.div_ceil(5)).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            max_transactions,
            transactions: Arc::new(Semaphore::new(max_transactions)),
            lapsed: Arc::default(),
        }
    }

    /// Returns the number of handlers that may be in a transaction.
    pub(crate) fn max_transactions(&self) -> usize {
        self.max_transactions
    }

    /// Waits for a permit to begin a handler transaction.
    pub(crate) async fn transaction(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.transactions).acquire_owned().await.ok()
    }

    /// Waits for one permit, then takes any others that are free, up to `most` in total.
    pub(crate) async fn transactions(&self, most: usize) -> Option<OwnedSemaphorePermit> {
        let mut turns = self.transaction().await?;
        let free = (1..most).map_while(|_| Arc::clone(&self.transactions).try_acquire_owned().ok());
        free.for_each(|turn| turns.merge(turn));
        Some(turns)
    }
}
