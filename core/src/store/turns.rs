//! Turns that the handlers of all workers of a store take.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, RwLock, Semaphore};

/// Limits on the handlers that run at the same time.
#[derive(Debug)]
pub(crate) struct Turns {
    max_transactions: usize,
    transactions: Arc<Semaphore>,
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
            transactions: Arc::new(Semaphore::new(max_transactions)),
            lapsed: Arc::default(),
        }
    }

    /// Returns the number of handlers that may be in a transaction.
    pub(crate) fn max_transactions(&self) -> usize {
        self.max_transactions
    }

    /// Waits until a handler may begin a transaction. Its turn lasts until the result is dropped.
    pub(crate) async fn transaction(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.transactions).acquire_owned().await.ok()
    }

    /// Waits for one turn, and adds those that are free, up to `most` in all.
    pub(crate) async fn transactions(&self, most: usize) -> Option<OwnedSemaphorePermit> {
        let mut turns = self.transaction().await?;
        let free = (1..most).map_while(|_| Arc::clone(&self.transactions).try_acquire_owned().ok());
        free.for_each(|turn| turns.merge(turn));
        Some(turns)
    }
}
