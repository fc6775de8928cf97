//! One harness type for the boxed stores of all engines, so that their cases are compiled once.

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::{BoxedEngine, BoxedStore, Result};
use futures::future::BoxFuture;

use crate::run::DEADLINE;
use crate::sql::SqlCall;
use crate::{Body, Boxed, CaseFn, Extension, Harness};

type AnyConn = dyn Any + Send;

/// A type-erased [`Boxed`] harness.
///
/// All boxed stores share it, so each case is compiled only once for all of them. A statically
/// dispatched engine compiles the case again.
///
/// The functions of [`Harness`] without `self` find the engine by their thread. They work in a case
/// that [`Erased::run`] or [`Erased::run_on`] runs, and in its tasks, and panic elsewhere.
pub struct Erased(Box<dyn Methods>);

impl Erased {
    /// Runs one case on the boxed store of a new `H`.
    ///
    /// # Panics
    ///
    /// If the case panics or takes a minute.
    pub fn run<H: Harness>(name: &'static str, case: CaseFn<Self>) {
        Self::run_on(name, DEADLINE, H::new(), case);
    }

    /// Runs one case on the boxed store of the harness that `setup` creates.
    ///
    /// # Panics
    ///
    /// If the case panics or takes longer than `deadline`.
    pub fn run_on<H: Harness>(
        name: &str,
        deadline: Duration,
        setup: impl Future<Output = H>,
        case: CaseFn<Self>,
    ) {
        FUNCTIONS.set(Some(Functions::of::<H>()));
        crate::run_on(name, deadline, async { Self::of(setup.await) }, case);
    }

    fn of(harness: impl Harness) -> Self {
        Self(Box::new(Boxed(harness)))
    }

    /// Makes the compiler instantiate the cover's cases in this crate. It need not be called.
    ///
    /// An unoptimized test program links the instances that its dependencies have. An optimized one
    /// makes its own, and so does one that needs only those of `ALKSTORE_CASES`.
    #[doc(hidden)]
    pub fn instantiate_cases() {
        if const { cfg!(debug_assertions) && option_env!("ALKSTORE_CASES").is_none() } {
            crate::__cover::<Self>();
        }
    }
}

impl fmt::Debug for Erased {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Erased").finish_non_exhaustive()
    }
}

thread_local! {
    /// The functions of the harness whose case runs on this thread.
    static FUNCTIONS: Cell<Option<Functions>> = const { Cell::new(None) };
}

/// Returns a function that gives another thread the harness of this one.
pub(crate) fn inherit() -> impl Fn() + Send + Sync {
    let functions = FUNCTIONS.get();
    move || FUNCTIONS.set(functions)
}

/// The functions of a [`Harness`] that have no `self`.
#[derive(Clone, Copy)]
struct Functions {
    new: fn() -> BoxFuture<'static, Erased>,
    insert_row: for<'a> fn(&'a mut AnyConn, &'a str) -> BoxFuture<'a, Result<()>>,
    count_rows: fn(&mut AnyConn) -> BoxFuture<'_, Result<i64>>,
    apply_command: for<'a> fn(&'a mut AnyConn, &'a str, &'a str) -> BoxFuture<'a, Result<()>>,
    call_sql: for<'a> fn(&'a mut AnyConn, &'a SqlCall) -> BoxFuture<'a, Result<()>>,
}

impl Functions {
    fn of<H: Harness>() -> Self {
        Self {
            new: || Box::pin(async { Erased::of(H::new().await) }),
            insert_row: |connection, key| Box::pin(Boxed::<H>::insert_row(connection, key)),
            count_rows: |connection| Box::pin(Boxed::<H>::count_rows(connection)),
            apply_command: |connection, statement, command| {
                Box::pin(Boxed::<H>::apply_command(connection, statement, command))
            },
            call_sql: |connection, call| Box::pin(Boxed::<H>::call_sql(connection, call)),
        }
    }

    fn current() -> Self {
        let functions = FUNCTIONS.get();
        functions.expect("this thread belongs to a case that `Erased::run` has started")
    }
}

/// The methods of a [`Harness`], as a dyn-compatible trait.
trait Methods: Send + Sync {
    fn open(&self) -> BoxFuture<'_, BoxedStore>;
    fn open_with_short_timeout(&self) -> BoxFuture<'_, BoxedStore>;
    fn open_with_stopped_clock<'a>(&'a self, clock: &'a Clock) -> BoxFuture<'a, BoxedStore>;
    fn advance(&self, seconds: i64);
    fn clock(&self) -> Clock;
    fn elapse(&self, seconds: u32) -> BoxFuture<'_, ()>;
    fn with_application_tx<'a>(
        &'a self,
        commit: bool,
        body: Body<'a, AnyConn>,
    ) -> BoxFuture<'a, Result<()>>;
    fn with_driver_tx<'a>(&'a self, body: Body<'a, AnyConn>) -> BoxFuture<'a, Result<()>>;
    fn remove_database(&self) -> BoxFuture<'_, bool>;
    fn bookkeeping(&self) -> BoxFuture<'_, Vec<(String, i64)>>;
    fn has(&self, extension: Extension) -> bool;
    fn watches_commits(&self) -> bool;
    fn notify_limit(&self) -> Option<usize>;
    fn concurrent_writers(&self) -> bool;
    fn event_timeout(&self) -> Duration;
    fn quiet_period(&self) -> Duration;
}

impl<H: Harness> Methods for Boxed<H> {
    fn open(&self) -> BoxFuture<'_, BoxedStore> {
        Box::pin(Harness::open(self))
    }

    fn open_with_short_timeout(&self) -> BoxFuture<'_, BoxedStore> {
        Box::pin(Harness::open_with_short_timeout(self))
    }

    fn open_with_stopped_clock<'a>(&'a self, clock: &'a Clock) -> BoxFuture<'a, BoxedStore> {
        Box::pin(Harness::open_with_stopped_clock(self, clock))
    }

    fn advance(&self, seconds: i64) {
        Harness::advance(self, seconds);
    }

    fn clock(&self) -> Clock {
        Harness::clock(self)
    }

    fn elapse(&self, seconds: u32) -> BoxFuture<'_, ()> {
        Box::pin(Harness::elapse(self, seconds))
    }

    fn with_application_tx<'a>(
        &'a self,
        commit: bool,
        body: Body<'a, AnyConn>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(Harness::with_application_tx(self, commit, body))
    }

    fn with_driver_tx<'a>(&'a self, body: Body<'a, AnyConn>) -> BoxFuture<'a, Result<()>> {
        Box::pin(Harness::with_driver_tx(self, body))
    }

    fn remove_database(&self) -> BoxFuture<'_, bool> {
        Box::pin(Harness::remove_database(self))
    }

    fn bookkeeping(&self) -> BoxFuture<'_, Vec<(String, i64)>> {
        Box::pin(Harness::bookkeeping(self))
    }

    fn has(&self, extension: Extension) -> bool {
        Harness::has(self, extension)
    }

    fn watches_commits(&self) -> bool {
        Harness::watches_commits(self)
    }

    fn notify_limit(&self) -> Option<usize> {
        Harness::notify_limit(self)
    }

    fn concurrent_writers(&self) -> bool {
        Harness::concurrent_writers(self)
    }

    fn event_timeout(&self) -> Duration {
        Harness::event_timeout(self)
    }

    fn quiet_period(&self) -> Duration {
        Harness::quiet_period(self)
    }
}

impl Harness for Erased {
    type Engine = BoxedEngine;

    async fn new() -> Self {
        (Functions::current().new)().await
    }

    async fn insert_row(connection: &mut AnyConn, key: &str) -> Result<()> {
        (Functions::current().insert_row)(connection, key).await
    }

    async fn count_rows(connection: &mut AnyConn) -> Result<i64> {
        (Functions::current().count_rows)(connection).await
    }

    async fn apply_command(connection: &mut AnyConn, statement: &str, command: &str) -> Result<()> {
        (Functions::current().apply_command)(connection, statement, command).await
    }

    async fn call_sql(connection: &mut AnyConn, call: &SqlCall) -> Result<()> {
        (Functions::current().call_sql)(connection, call).await
    }

    async fn open(&self) -> BoxedStore {
        self.0.open().await
    }

    async fn open_with_short_timeout(&self) -> BoxedStore {
        self.0.open_with_short_timeout().await
    }

    async fn open_with_stopped_clock(&self, clock: &Clock) -> BoxedStore {
        self.0.open_with_stopped_clock(clock).await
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

    async fn with_application_tx(&self, commit: bool, body: Body<'_, AnyConn>) -> Result<()> {
        self.0.with_application_tx(commit, body).await
    }

    async fn with_driver_tx(&self, body: Body<'_, AnyConn>) -> Result<()> {
        self.0.with_driver_tx(body).await
    }

    async fn remove_database(&self) -> bool {
        self.0.remove_database().await
    }

    async fn bookkeeping(&self) -> Vec<(String, i64)> {
        self.0.bookkeeping().await
    }

    fn has(&self, extension: Extension) -> bool {
        self.0.has(extension)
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
