//! Frozen: the harness of the guide's engine.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::{Result, Store};
use alkstore_contract_tests::reference::{Database, Reference, ReferenceConn, ReferenceTx};
use alkstore_contract_tests::{Body, Harness};

use super::engine::Counting;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct CountingHarness(Arc<Database>);

impl CountingHarness {
    fn store(&self, timeout: Duration) -> Store<Counting<Reference>> {
        Store::new(Counting {
            inner: Reference::new(Arc::clone(&self.0)).busy_timeout(timeout),
            writes: Arc::default(),
        })
    }
}

impl Harness for CountingHarness {
    type Engine = Counting<Reference>;

    async fn new() -> Self {
        Self(Database::new())
    }

    async fn open(&self) -> Store<Self::Engine> {
        self.store(TIMEOUT)
    }

    async fn open_with_short_timeout(&self) -> Store<Self::Engine> {
        self.store(Duration::from_millis(100))
    }

    fn advance(&self, seconds: i64) {
        self.0.advance(seconds);
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn elapse(&self, seconds: u32) {
        self.advance(seconds.into());
    }

    async fn insert_row(connection: &mut ReferenceConn, key: &str) -> Result<()> {
        connection.insert_row(key)
    }

    async fn count_rows(connection: &mut ReferenceConn) -> Result<i64> {
        Ok(i64::try_from(connection.count_rows()).unwrap_or(i64::MAX))
    }

    async fn with_application_tx(&self, commit: bool, body: Body<'_, ReferenceConn>) -> Result<()> {
        let mut tx = ReferenceTx::begin(&self.0, TIMEOUT).await?;
        body(&mut tx).await?;
        if commit {
            tx.commit();
        } else {
            tx.rollback();
        }
        Ok(())
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        let mut tx = ReferenceTx::begin(&self.0, TIMEOUT).await?;
        body(&mut tx).await?;
        tx.commit();
        Ok(())
    }

    async fn remove_database(&self) -> bool {
        self.0.remove();
        true
    }
}
