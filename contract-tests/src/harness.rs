//! The interface between the suite and an engine's tests.

use std::any::Any;
use std::future::Future;
use std::time::Duration;

use alkstore::engine::Backend;
use alkstore::testing::Clock;
use alkstore::{BoxedEngine, Engine, Error, Result, Store};
use futures::future::BoxFuture;

use crate::Extension;
use crate::sql::SqlCall;

/// The connection type of a harness's engine.
pub type Conn<H> = <<H as Harness>::Engine as Backend>::Conn;

/// The body of a transaction that the application begins with its own driver.
pub type Body<'b, C> = Box<dyn for<'c> FnOnce(&'c mut C) -> BoxFuture<'c, Result<()>> + Send + 'b>;

/// An engine under test, with its own database.
///
/// The suite names no engine. Permitted differences between engines are values of the harness.
pub trait Harness: Sized + Send + Sync + 'static {
    /// The engine.
    type Engine: Engine;

    /// Creates an empty database. It is deleted when the harness is dropped.
    fn new() -> impl Future<Output = Self> + Send;

    /// Opens a new store on the database, as another process would.
    fn open(&self) -> impl Future<Output = Store<Self::Engine>> + Send;

    /// Opens a store that waits for a lock or for the writer for only a fraction of a second.
    fn open_with_short_timeout(&self) -> impl Future<Output = Store<Self::Engine>> + Send {
        self.open()
    }

    /// Opens a store with a stopped clock, for [`Extension::StoppedClock`]. A case uses one such
    /// clock and no other store. The default ignores the clock.
    fn open_with_stopped_clock(
        &self,
        clock: &Clock,
    ) -> impl Future<Output = Store<Self::Engine>> + Send {
        let _ = clock;
        self.open()
    }

    /// Moves the clock of all stores on this database by `seconds`, without waiting. A negative
    /// number moves it back.
    fn advance(&self, seconds: i64);

    /// Returns the clock that [`Harness::advance`] moves.
    fn clock(&self) -> Clock;

    /// Lets `seconds` pass, also for calls in progress. An engine may read the offset of
    /// [`Harness::advance`] only when a call begins.
    fn elapse(&self, seconds: u32) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(Duration::from_secs(seconds.into()))
    }

    /// Inserts a business row with the primary key `key`. It fails if the row exists, and the
    /// transaction can then be rolled back.
    ///
    /// The method has no `self`, so that the body of an application's transaction can call it.
    fn insert_row(
        connection: &mut Conn<Self>,
        key: &str,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Counts the business rows that the transaction of the connection sees.
    fn count_rows(connection: &mut Conn<Self>) -> impl Future<Output = Result<i64>> + Send;

    /// Runs `body` in a transaction that the application begins and ends with its driver. It
    /// commits if `commit` is set and the body returns `Ok`, and otherwise rolls back.
    fn with_application_tx(
        &self,
        commit: bool,
        body: Body<'_, Conn<Self>>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Runs `body` like [`Harness::with_application_tx`] with `commit`, and passes it the
    /// transaction object of the driver instead of the connection. An application passes `&mut tx`
    /// as easily as `&mut *tx`.
    fn with_driver_tx(
        &self,
        body: Body<'_, dyn Any + Send>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Removes the database for good, if the receivers of the engine then close. Returns `false` if
    /// they never do.
    fn remove_database(&self) -> impl Future<Output = bool> + Send;

    /// Returns `true` if the engine has this extension. By default it has none, and their cases are
    /// skipped.
    fn has(&self, _extension: Extension) -> bool {
        false
    }

    /// Runs an enqueue or append as plain SQL in the transaction of the connection, for
    /// [`Extension::SqlProducers`]. By default it fails.
    fn call_sql(
        connection: &mut Conn<Self>,
        call: &SqlCall,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (connection, call);
        async {
            Err(Error::database(
                "running SQL failed",
                "the harness lacks `call_sql`",
            ))
        }
    }

    /// Runs `statement`, which comes from [`Store::apply_sql`], with `command` as its parameter in
    /// the connection's transaction, for [`Extension::Commands`]. By default it fails.
    fn apply_command(
        connection: &mut Conn<Self>,
        statement: &str,
        command: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (connection, statement, command);
        async {
            Err(Error::database(
                "running SQL failed",
                "the harness lacks `apply_command`",
            ))
        }
    }

    /// Returns the name and the number of rows of each table that must be empty while there are no
    /// unique, grouped or dead jobs and no unread events. By default there are none.
    fn bookkeeping(&self) -> impl Future<Output = Vec<(String, i64)>> + Send {
        async { Vec::new() }
    }

    /// Returns `true` if receivers notice new rows themselves, so that a producer has no wake to leave out.
    fn watches_commits(&self) -> bool {
        false
    }

    /// Returns the first encoded payload size that a notify refuses, or `None` without a limit.
    fn notify_limit(&self) -> Option<usize> {
        None
    }

    /// Returns `true` if concurrent transactions can both write, to different streams or queues.
    /// Returns `false` if the second writer waits for the first.
    fn concurrent_writers(&self) -> bool {
        false
    }

    /// Returns the time limit for expected events.
    fn event_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Returns the time for which the suite watches that an event does not happen.
    fn quiet_period(&self) -> Duration {
        Duration::from_millis(50)
    }
}

/// The same engine behind the boxed store.
#[derive(Debug)]
pub struct Boxed<H>(pub(crate) H);

impl<H: Harness> Boxed<H> {
    fn downcast(connection: &mut (dyn Any + Send)) -> &mut Conn<H> {
        // This fails if a boxed store passes on the connection of another engine.
        H::Engine::downcast(connection).expect("the connection is the engine's own")
    }
}

impl<H: Harness> Harness for Boxed<H> {
    type Engine = BoxedEngine;

    async fn new() -> Self {
        Self(H::new().await)
    }

    async fn open(&self) -> Store<BoxedEngine> {
        self.0.open().await.boxed()
    }

    async fn open_with_short_timeout(&self) -> Store<BoxedEngine> {
        self.0.open_with_short_timeout().await.boxed()
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> Store<BoxedEngine> {
        self.0.open_with_stopped_clock(clock).await.boxed()
    }

    fn advance(&self, seconds: i64) {
        self.0.advance(seconds);
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn elapse(&self, seconds: u32) {
        self.0.elapse(seconds).await;
    }

    async fn insert_row(connection: &mut (dyn Any + Send), key: &str) -> Result<()> {
        H::insert_row(Self::downcast(connection), key).await
    }

    async fn count_rows(connection: &mut (dyn Any + Send)) -> Result<i64> {
        H::count_rows(Self::downcast(connection)).await
    }

    async fn with_application_tx(
        &self,
        commit: bool,
        body: Body<'_, dyn Any + Send>,
    ) -> Result<()> {
        let body: Body<'_, Conn<H>> = Box::new(|connection| body(H::Engine::upcast(connection)));
        self.0.with_application_tx(commit, body).await
    }

    async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
        self.0.with_driver_tx(body).await
    }

    async fn remove_database(&self) -> bool {
        self.0.remove_database().await
    }

    fn has(&self, extension: Extension) -> bool {
        self.0.has(extension)
    }

    async fn apply_command(
        connection: &mut (dyn Any + Send),
        statement: &str,
        command: &str,
    ) -> Result<()> {
        H::apply_command(Self::downcast(connection), statement, command).await
    }

    async fn call_sql(connection: &mut (dyn Any + Send), call: &SqlCall) -> Result<()> {
        H::call_sql(Self::downcast(connection), call).await
    }

    async fn bookkeeping(&self) -> Vec<(String, i64)> {
        self.0.bookkeeping().await
    }

    fn watches_commits(&self) -> bool {
        self.0.watches_commits()
    }

    fn notify_limit(&self) -> Option<usize> {
        self.0.notify_limit()
    }

    fn concurrent_writers(&self) -> bool {
        self.0.concurrent_writers()
    }

    fn event_timeout(&self) -> Duration {
        self.0.event_timeout()
    }

    fn quiet_period(&self) -> Duration {
        self.0.quiet_period()
    }
}
