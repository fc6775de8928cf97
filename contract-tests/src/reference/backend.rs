//! The engine: one process on a database.

use std::any::Any;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{Backend, Background, Scope, TopicSet, WakeHub, locked};
use alkstore::{Error, Result};
use tokio::sync::watch;

use super::database::Work;
use super::{Database, Fault, ReferenceConn, ReferenceTx};

/// The reference engine. Its clones are one process. Each call of [`Reference::new`] creates
/// another.
#[derive(Debug, Clone)]
pub struct Reference {
    pub(super) database: Arc<Database>,
    pub(super) hub: WakeHub,
    closed: Arc<watch::Sender<bool>>,
    pub(super) busy_timeout: Duration,
    reread_interval: Duration,
    /// The stream and offset of each appended event, for [`Fault::CloseLosesAppends`].
    pub(super) appended: Arc<Mutex<Vec<(String, i64)>>>,
}

impl Reference {
    /// Creates another process on the database.
    #[must_use]
    pub fn new(database: Arc<Database>) -> Self {
        let database = match database.fault {
            Some(Fault::StoresShareNothing) => Database::with_fault(database.fault),
            _ => database,
        };
        let closed = Arc::new(watch::Sender::new(false));
        let hub = WakeHub::new();
        database.hubs.register(&hub, &closed);
        if let Some(clock) = database.stopped.get() {
            clock.wake_on_advance(&hub);
        }
        Self {
            database,
            hub,
            closed,
            busy_timeout: Duration::from_secs(5),
            reread_interval: Duration::from_secs(3600),
            appended: Arc::default(),
        }
    }

    /// Sets the time limit for waiting for the writer.
    #[must_use]
    pub fn busy_timeout(mut self, timeout: Duration) -> Self {
        self.busy_timeout = timeout;
        self
    }

    /// For our own tests.
    #[doc(hidden)]
    #[must_use]
    pub fn __reread_interval(mut self, interval: Duration) -> Self {
        self.reread_interval = interval;
        self
    }

    /// Runs an operation that writes, in its scope.
    pub(super) async fn write<R: Send>(
        &self,
        scope: Scope<'_, ReferenceConn>,
        operation: impl FnOnce(&mut Work<'_>) -> R + Send,
    ) -> Result<R> {
        let (called, _) = self.database.instant();
        self.check_open()?;
        self.unless_closed(self.database.connect()).await?;
        yield_often().await;
        if let Scope::InTx(connection) = scope {
            let result = connection.run(operation);
            yield_often().await;
            return Ok(result);
        }
        let stale = self.database.read_unlocked();
        let writer = self
            .unless_closed(self.database.acquire_writer(self.busy_timeout))
            .await?;
        if self.database.fault == Some(Fault::WriteHoldsRowsBetweenPolls) {
            yield_often().await;
        }
        let mut wakes = TopicSet::default();
        let result = {
            let mut state = self.database.committed();
            let mut work = self.database.work(&mut state, &mut wakes);
            work.stale = stale;
            if work.rules.breaks(Fault::WaitIsIgnored) {
                (work.rules.now, work.rules.leases) = (called, called);
            }
            operation(&mut work)
        };
        self.wake(&wakes);
        drop(writer);
        yield_often().await;
        Ok(result)
    }

    /// Inserts rows and returns their numbers. With `fault`, every 1000 rows get their own commit.
    pub(super) async fn write_rows<T: Sync>(
        &self,
        scope: Scope<'_, ReferenceConn>,
        fault: Fault,
        rows: &[T],
        insert: impl Fn(&mut Work<'_>, &[T]) -> Vec<i64> + Sync,
    ) -> Result<Vec<i64>> {
        if self.database.fault != Some(fault) || matches!(scope, Scope::InTx(_)) {
            return self.write(scope, |work| insert(work, rows)).await;
        }
        let mut numbers = Vec::new();
        for chunk in rows.chunks(1000) {
            let written = self.write(Scope::AutoCommit, |work| insert(work, chunk));
            numbers.extend(written.await?);
        }
        Ok(numbers)
    }

    /// Runs an operation that only reads. It does not wait for the writer.
    pub(super) async fn read<R: Send>(
        &self,
        scope: Scope<'_, ReferenceConn>,
        operation: impl FnOnce(&mut Work<'_>) -> R + Send,
    ) -> Result<R> {
        self.check_open()?;
        self.unless_closed(self.database.connect()).await?;
        yield_often().await;
        let result = match scope {
            Scope::InTx(connection) if self.database.fault != Some(Fault::TxReadsOnlyCommitted) => {
                connection.run(operation)
            }
            _ => {
                let mut state = self.database.committed();
                operation(&mut self.database.work(&mut state, &mut TopicSet::default()))
            }
        };
        yield_often().await;
        Ok(result)
    }

    pub(super) fn check_open(&self) -> Result<()> {
        if *self.closed.borrow() {
            Err(Error::store_closed())
        } else {
            Ok(())
        }
    }

    pub(super) fn wake(&self, wakes: &TopicSet) {
        match self.database.fault {
            Some(Fault::WakesStayInTheProcess) => wakes.iter().for_each(|t| self.hub.wake(t)),
            _ => self.database.wake(wakes),
        }
    }

    /// Waits for a future, and fails once the store is closed.
    pub(super) async fn unless_closed<R>(
        &self,
        what: impl Future<Output = Result<R>> + Send,
    ) -> Result<R> {
        let mut closed = self.closed.subscribe();
        tokio::select! {
            result = what => result,
            _ = closed.wait_for(|closed| *closed) => Err(Error::store_closed()),
        }
    }
}

/// Yields several times, so that a future can be dropped before and after its operation.
pub(super) async fn yield_often() {
    for _ in 0..3 {
        tokio::task::yield_now().await;
    }
}

impl Backend for Reference {
    type Conn = ReferenceConn;
    type Tx = ReferenceTx;

    async fn begin(&self) -> Result<ReferenceTx> {
        self.check_open()?;
        self.unless_closed(self.database.connect()).await?;
        self.unless_closed(ReferenceTx::begin_own(&self.database, self.busy_timeout))
            .await
    }

    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut ReferenceConn> {
        if connection.is::<ReferenceTx>() {
            return connection.downcast_mut::<ReferenceTx>().map(|tx| &mut **tx);
        }
        connection.downcast_mut()
    }

    fn upcast(connection: &mut ReferenceConn) -> &mut (dyn Any + Send) {
        connection
    }

    fn hears_all_wakes(&self) -> bool {
        !self.database.is_deaf()
    }

    fn background(&self) -> Option<Background> {
        self.database.background()
    }

    fn max_transactions(&self) -> Option<usize> {
        Some(1)
    }

    fn database_id(&self) -> Option<u64> {
        u64::try_from(Arc::as_ptr(&self.database).addr()).ok()
    }

    fn leases_are_paused(&self) -> bool {
        self.database.leases().is_paused()
    }

    fn reread_interval(&self) -> Duration {
        self.reread_interval
    }

    async fn close(&self) {
        self.closed.send_replace(true);
        let lost = std::mem::take(&mut *locked(&self.appended));
        for (stream, offset) in lost {
            if let Some(stream) = self.database.committed().streams.get_mut(&stream) {
                stream.events.remove(&offset);
            }
        }
        match self.database.fault {
            Some(Fault::CloseLeavesReceivers) => {}
            Some(Fault::CloseClosesOthers) => self.database.hubs.close_all(),
            _ => self.hub.close(),
        }
    }
}
