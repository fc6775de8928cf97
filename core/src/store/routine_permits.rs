//! The limit on the statements that a store's idle queues run at once.

use tokio::sync::Semaphore;

#[derive(Debug)]
pub(crate) struct RoutinePermits {
    pub(crate) any: Semaphore,
    /// For a check that has waited for a while.
    pub(crate) late: Semaphore,
    /// For the first check of a queue that may have work.
    pub(crate) backlog: Semaphore,
}

impl Default for RoutinePermits {
    fn default() -> Self {
        Self {
            any: Semaphore::new(1),
            late: Semaphore::new(2),
            backlog: Semaphore::new(1),
        }
    }
}
