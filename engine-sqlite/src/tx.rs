//! Transactions of the engine's own.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use alkstore::Result;
use alkstore::engine::{TopicSet, Transaction};
use sqlx::SqliteConnection;

use crate::database::Database;
use crate::error::Busy;
use crate::session::SessionLease;
use crate::writer_lock::WriterGuard;

/// Time from which a transaction is followed by a gap, in which other processes write.
const LONG: Duration = Duration::from_millis(100);

/// Shortest and longest gap. A write that waits tries at least twice within the shortest.
pub(crate) const MIN_GAP: Duration = Duration::from_millis(10);
const MAX_GAP: Duration = Duration::from_millis(50);

/// A transaction that holds the writer lock. Dropping it rolls it back.
///
/// ```
/// use alkstore::engine::{Backend as _, Open as _, Transaction as _, TopicSet};
/// use alkstore_sqlite::Sqlite;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let engine = Sqlite::open(":memory:").await?;
/// let mut tx = engine.begin().await?;
/// sqlx::query("CREATE TABLE users (name TEXT)").execute(tx.conn()).await?;
/// tx.commit(TopicSet::default()).await?;
/// # Ok(()) }
/// ```
pub struct SqliteTx {
    // Dropped first: the next writer may find SQLite's lock held until the rollback is done, and
    // tries again.
    pub(crate) session: SessionLease,
    pub(crate) guard: WriterGuard,
    pub(crate) database: Arc<Database>,
    pub(crate) begun: Instant,
}

impl Drop for SqliteTx {
    fn drop(&mut self) {
        let (database, held) = (&self.database, self.begun.elapsed());
        // Another writer has gone ahead if the end was not polled in time.
        if self.guard.is_held() {
            database.leases.writer_is_free(database.now());
        }
        if held >= LONG {
            database
                .writer_lock
                .leave_gap((held / 20).clamp(MIN_GAP, MAX_GAP));
        }
    }
}

impl fmt::Debug for SqliteTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqliteTx").finish_non_exhaustive()
    }
}

impl Transaction for SqliteTx {
    type Conn = SqliteConnection;

    fn conn(&mut self) -> &mut SqliteConnection {
        match self.session.get_mut() {
            Ok(session) => session.connection(),
            Err(_) => unreachable!("commit and rollback consume the transaction"),
        }
    }

    fn check_open(&self) -> Result<()> {
        let open = self.session.check_open();
        open.map_err(|failure| failure.into_error("an operation in a transaction"))
    }

    // Needs no runtime: it waits for the connection's thread only.
    async fn commit(mut self, wakes: TopicSet) -> Result<()> {
        const OPERATION: &str = "committing";
        self.guard.set_ending();
        let committed = self.session.commit().await;
        let location = &self.database.location;
        // A commit to a file that was removed must not be acknowledged.
        let committed = committed.and_then(|()| location.identity.check());
        committed.map_err(|failure| {
            // In memory a reader can block a commit.
            if location.memory && failure.is_busy() {
                Busy::OwnReader.into_error(OPERATION)
            } else {
                failure.into_error(OPERATION)
            }
        })?;
        self.database.check_log_for_tx();
        let versions = &self.database.wake_versions;
        if versions.hub().is_attached()
            && let Some(connection) = &mut self.guard.writer().connection
        {
            wakes
                .iter()
                .for_each(|topic| versions.committed(connection, topic));
        }
        Ok(())
    }

    async fn rollback(mut self) -> Result<()> {
        self.guard.set_ending();
        // A transaction that has ended already is rolled back.
        if self.session.check_open().is_err() {
            return Ok(());
        }
        let rolled_back = self.session.rollback().await;
        rolled_back.map_err(|failure| failure.into_error("rolling back"))
    }
}
