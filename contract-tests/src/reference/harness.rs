//! The harness of the reference engine.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::{Result, Store};

use super::{Database, Fault, Reference, ReferenceConn, ReferenceTx};
use crate::sql::SqlCall;
use crate::{Body, Extension, Harness};

/// A database of the reference engine for one case.
#[derive(Debug)]
pub struct ReferenceHarness {
    database: Arc<Database>,
    busy_timeout: Duration,
    event_timeout: Duration,
    quiet_period: Duration,
}

impl ReferenceHarness {
    /// Creates a database that breaks one rule, or none, with short time limits.
    #[must_use]
    pub fn with_fault(fault: Option<Fault>) -> Self {
        Self {
            database: Database::with_fault(fault),
            busy_timeout: Duration::from_millis(200),
            event_timeout: Duration::from_millis(400),
            quiet_period: Duration::from_millis(20),
        }
    }
}

impl Harness for ReferenceHarness {
    type Engine = Reference;

    async fn new() -> Self {
        Self {
            database: Database::new(),
            busy_timeout: Duration::from_secs(5),
            event_timeout: Duration::from_secs(10),
            quiet_period: Duration::from_millis(50),
        }
    }

    async fn open(&self) -> Store<Reference> {
        let process = Reference::new(Arc::clone(&self.database));
        Store::new(process.busy_timeout(self.busy_timeout))
    }

    async fn open_with_short_timeout(&self) -> Store<Reference> {
        let process = Reference::new(Arc::clone(&self.database));
        Store::new(process.busy_timeout(self.busy_timeout.min(Duration::from_millis(100))))
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<Reference> {
        self.database.stopped.get_or_init(|| clock.clone());
        self.open().await
    }

    fn has(&self, extension: Extension) -> bool {
        extension != Extension::Debounce || self.database.fault != Some(Fault::DebounceDropped)
    }

    fn concurrent_writers(&self) -> bool {
        // `PublishBlocksConsumers` needs no other code, because our single writer blocks them.
        matches!(
            self.database.fault,
            Some(
                Fault::DeadlockVictimCommits
                    | Fault::CheckReadsSnapshot
                    | Fault::PublishBlocksConsumers
                    | Fault::OvertakenCommitWakesNobody
            )
        )
    }

    fn advance(&self, seconds: i64) {
        self.database.advance(seconds);
    }

    fn clock(&self) -> Clock {
        self.database.clock()
    }

    async fn elapse(&self, seconds: u32) {
        self.advance(seconds.into());
    }

    async fn insert_row(connection: &mut ReferenceConn, key: &str) -> Result<()> {
        connection.insert_row(key)
    }

    async fn apply_command(connection: &mut ReferenceConn, _: &str, command: &str) -> Result<()> {
        connection.apply_command(command).await
    }

    async fn call_sql(connection: &mut ReferenceConn, call: &SqlCall) -> Result<()> {
        connection.call_sql(call).await
    }

    async fn count_rows(connection: &mut ReferenceConn) -> Result<i64> {
        Ok(i64::try_from(connection.count_rows()).unwrap_or(i64::MAX))
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, ReferenceConn>) -> Result<()> {
        let mut tx = ReferenceTx::begin(&self.database, self.busy_timeout).await?;
        body(&mut tx).await?;
        if commit {
            tx.commit();
        } else {
            tx.rollback();
        }
        Ok(())
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        let mut tx = ReferenceTx::begin(&self.database, self.busy_timeout).await?;
        body(&mut tx).await?;
        tx.commit();
        Ok(())
    }

    async fn remove_database(&self) -> bool {
        self.database.remove();
        true
    }

    fn event_timeout(&self) -> Duration {
        self.event_timeout
    }

    fn quiet_period(&self) -> Duration {
        self.quiet_period
    }
}
