//! Running one test: creating its database, calling `setup` and the body, and cleaning up.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::testing::Clock;
use alkstore::{Engine, Error, Store};
use futures::future::{BoxFuture, join_all};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

use crate::engine::TestEngine;
use crate::test_db::TestDb;

/// A test that has leaked a transaction must still end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long opening a store waits for other tests to finish and free a connection.
const FULL_SERVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Each attempt costs the server a process, so don't retry more often.
const FULL_SERVER_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_FULL_SERVER_PAUSE: Duration = Duration::from_secs(4);

/// Why a test's body never ran.
#[derive(Debug)]
pub struct SetupFailure(String);

impl SetupFailure {
    /// Fails an ordinary test.
    #[allow(clippy::panic, reason = "this fails the test")]
    pub fn panic(self) -> ! {
        panic!("{}", self.0)
    }

    /// Fails a `#[should_panic]` test, which a panic would let pass.
    #[allow(
        clippy::print_stderr,
        reason = "the test harness shows it with the failure"
    )]
    pub fn print(self) {
        eprintln!("{}", self.0);
    }
}

/// What a `setup` function can take.
#[diagnostic::on_unimplemented(
    message = "a `setup` function can't take `{Self}`",
    note = "write `async fn setup<E: Engine>(db: &TestDb<E>)`, with the same engine as the test"
)]
pub trait SetupArgument<'d, E> {
    /// Borrows or clones the database.
    fn of(db: &'d TestDb<E>) -> Self;
}

impl<'d, E> SetupArgument<'d, E> for &'d TestDb<E> {
    fn of(db: Self) -> Self {
        db
    }
}

impl<E: Engine> SetupArgument<'_, E> for TestDb<E> {
    fn of(db: &Self) -> Self {
        db.clone()
    }
}

/// What a `setup` function can return.
#[diagnostic::on_unimplemented(
    message = "a `setup` function can't return `{Self}`",
    note = "return nothing, or a `Result<(), _>`"
)]
pub trait SetupOutput {
    /// Formats the error, if there is one.
    fn into_result(self) -> Result<(), String>;
}

impl SetupOutput for () {
    fn into_result(self) -> Result<(), String> {
        Ok(())
    }
}

impl<X: Debug> SetupOutput for Result<(), X> {
    fn into_result(self) -> Result<(), String> {
        self.map_err(|error| format!("`setup` failed: {error:?}"))
    }
}

/// The value of the option `locale`.
pub trait Locale: 'static {
    /// The name of an ICU locale. The macro only allows letters, digits and hyphens.
    const NAME: &'static str;
}

/// Reports a wrong type in `engines(…)` where it is named.
pub const fn check_engine<T: TestEngine>() {}

/// Runs a test on `T`'s engine, with a store that `dispatch` boxes or leaves as it is.
pub fn run<T: TestEngine, E: Engine, R>(
    dispatch: fn(Store<T::Engine>) -> Store<E>,
    setup: impl AsyncFnOnce(TestDb<E>) -> Result<(), String>,
    body: impl AsyncFnOnce(TestDb<E>) -> R,
) -> Result<R, SetupFailure> {
    // Locals are dropped in reverse order, also after a panic. So the runtime ends the test's tasks
    // and their transactions before the fixture closes the stores.
    let mut fixture = Fixture::<T> {
        stores: Arc::default(),
        database: None,
    };
    let runtime =
        runtime().map_err(|error| SetupFailure(format!("starting Tokio failed: {error}")))?;
    let prepare = Box::pin(async {
        let db = fixture.open(dispatch).await?;
        setup(db.clone()).await.map(|()| db)
    });
    let prepared = catch_unwind(AssertUnwindSafe(|| runtime.block_on(prepare)))
        .unwrap_or_else(|_| Err("creating the database or running `setup` panicked".to_owned()));
    match prepared {
        Ok(db) => Ok(runtime.block_on(Box::pin(body(db)))),
        Err(reason) => {
            // A panic during the cleanup would let a `#[should_panic]` test pass.
            catch_unwind(AssertUnwindSafe(|| drop((runtime, fixture)))).ok();
            Err(SetupFailure(reason))
        }
    }
}

fn runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Opens the engine, and waits if other tests have filled the server.
async fn open_engine<T: TestEngine>(
    database: &T::Database,
    url: &str,
    clock: &Clock,
) -> alkstore::Result<T::Engine> {
    let is_full = |error: &Error| {
        let text = format!("{error:#}");
        // The first is the Postgres engine's hint. The second is the server's message for a full
        // lock table, as when many tests create their schemas at once.
        text.contains("the server has no free connection") || text.contains("out of shared memory")
    };
    let deadline = Instant::now() + FULL_SERVER_TIMEOUT;
    let mut pause = FULL_SERVER_PAUSE;
    loop {
        match T::open(database, url, clock).await {
            Err(error) if is_full(&error) => {
                if Instant::now() >= deadline {
                    let context = format!(
                        "the server stayed full for {FULL_SERVER_TIMEOUT:?}: run fewer tests at once with `--test-threads`"
                    );
                    return Err(Error::transient(context, error));
                }
            }
            result => return result,
        }
        // Tests that retry in step keep filling the lock table before any of them has its schema.
        sleep(FULL_SERVER_PAUSE + pause.mul_f64(fastrand::f64())).await;
        pause = LONGEST_FULL_SERVER_PAUSE.min(2 * pause);
    }
}

/// Closes a test's stores and deletes its database when it is dropped.
struct Fixture<T: TestEngine> {
    stores: Arc<Mutex<Vec<Store<T::Engine>>>>,
    database: Option<Arc<T::Database>>,
}

impl<T: TestEngine> Fixture<T> {
    async fn open<E: Engine>(
        &mut self,
        dispatch: fn(Store<T::Engine>) -> Store<E>,
    ) -> Result<TestDb<E>, String> {
        let created = T::create_database().await;
        let (database, url) =
            created.map_err(|error| format!("creating the database failed: {error}"))?;
        let (url, clock) = (Arc::<str>::from(url), Clock::stopped());
        // A `TestDb` that outlives its test must not keep the database.
        let database = Arc::downgrade(self.database.insert(Arc::new(database)));
        let shared = (
            database,
            Arc::clone(&url),
            clock.clone(),
            Arc::clone(&self.stores),
        );
        let open = move || -> BoxFuture<'static, _> {
            let (database, url, clock, stores) = shared.clone();
            Box::pin(async move {
                let ended = || Error::database("opening a test's database", "the test has ended");
                let database = database.upgrade().ok_or_else(ended)?;
                let store = Store::new(open_engine::<T>(&database, &url, &clock).await?);
                locked(&stores).push(store.clone());
                Ok(dispatch(store))
            })
        };
        let store =
            (open().await).map_err(|error| format!("opening the store failed: {error:#}"))?;
        let open = Arc::new(open);
        Ok(TestDb {
            store,
            clock,
            url,
            open,
        })
    }
}

impl<T: TestEngine> Drop for Fixture<T> {
    fn drop(&mut self) {
        let stores = std::mem::take(&mut *locked(&self.stores));
        if let Ok(runtime) = runtime() {
            runtime.block_on(async move {
                let closing = join_all(stores.iter().map(Store::close));
                timeout(CLOSE_TIMEOUT, closing).await.ok();
            });
        }
    }
}
