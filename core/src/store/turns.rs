//! Turns that the handlers of all workers of a store take.

use std::sync::Arc;

use tokio::sync::{RwLock, Semaphore, SemaphorePermit};

/// Limits on the handlers that run at the same time.
#[derive(Debug)]
pub(crate) struct Turns {
    max_transactions: usize,
    transactions: Semaphore,
    /// Held by the attempts at jobs whose lease has lapsed before.
    pub(crate) lapsed: Arc<RwLock<()>>,
}

impl Turns {
    /// Leaves a fifth of the engine's connections to requests. With a single one, a request waits for one
    /// transaction at most: the other handlers wait here, not for the connection.
    pub(super) fn new(connections: Option<usize>) -> Self {
        let connections = connections.unwrap_or(usize::MAX);
        let max_transactions =
            (connections - connections.div_ceil(5)).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            max_transactions,
            transactions: Semaphore::new(max_transactions),
            lapsed: Arc::default(),
        }
    }

    /// Returns the number of handlers that may be in a transaction.
    pub(crate) fn max_transactions(&self) -> usize {
        self.max_transactions
    }

    /// Waits until a handler may begin a transaction. Its turn lasts until the result is dropped.
    pub(crate) async fn transaction(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.transactions.acquire().await.ok()
    }
}
