//! The trait of a measured library.

use std::time::SystemTime;

use crate::{Result, Workload};

/// A measured library with an open database.
pub trait Library: Sized + Sync + 'static {
    /// Connects to the database.
    fn open(store: &str) -> impl Future<Output = Result<Self>>;

    /// Creates the tables of the library and of the application.
    fn create(&self) -> impl Future<Output = Result<()>>;

    /// Adds [`FILL`](crate::FILL) jobs or events to the backlog.
    fn fill(&self, workload: Workload) -> impl Future<Output = Result<()>>;

    /// Commits a row with a job or event. Returns the time at which it called `commit`, or `send`
    /// in a workload without a transaction.
    fn write(&self, workload: Workload) -> impl Future<Output = Result<SystemTime>> + Send;

    /// Runs a worker or consumer that reports to [`progress`](crate::progress), until that stops it.
    fn work(
        &'static self,
        workload: Workload,
        slots: usize,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Counts the application's rows.
    fn count_rows(&self) -> impl Future<Output = Result<i64>>;

    /// Counts the jobs that are not completed, or the events minus those that consumers have handled.
    fn count_pending(&self, workload: Workload) -> impl Future<Output = Result<i64>>;
}
