//! An application that keeps running while its server changes.
//!
//! Changing servers is slow, so several checks run concurrently and share one change. Each uses its
//! own name for its queue, stream, lock and effects.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use alkstore::worker::{Attempt, Failure, Summary, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, MINUTE, QueueOpts, SECOND, StopToken, Tx, TypedQueue, TypedStream,
};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgPool};
use tokio::sync::Barrier;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::site::Address;
use crate::support::{eventually, soon, within};

pub(super) type Name = &'static str;
pub(super) type Check = (Name, for<'a> fn(&'a App<'a>) -> LocalBoxFuture<'a, ()>);

/// Lists async functions as [`Check`]s.
macro_rules! checks {
    ($($check:ident),+ $(,)?) => {
        &[$((stringify!($check), |app| Box::pin($check(app)))),+]
    };
}
pub(super) use checks;

/// Runs the checks, and reports all that fail. The next of `changes` happens whenever all checks wait for it.
#[allow(clippy::print_stderr, reason = "names the check that has panicked")]
pub(super) async fn run_checks(
    address: &Address,
    checks: &[Check],
    changes: Vec<LocalBoxFuture<'_, ()>>,
) {
    let store = &address.open().await;
    let observer = &PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy(&address.url())
        .unwrap();
    let barrier = &Barrier::new(checks.len() + 1);
    let results = join_all(checks.iter().map(async |&(name, check)| {
        let app = App {
            name,
            store,
            address,
            observer,
            barrier,
        };
        let result = AssertUnwindSafe(check(&app)).catch_unwind().await;
        result
            .inspect_err(|_| eprintln!("in the check {name}"))
            .is_err()
            .then_some(name)
    }));
    let (results, ()) = tokio::join!(results, async {
        for change in changes {
            within(MINUTE, barrier.wait()).await;
            change.await;
            barrier.wait().await;
        }
    });
    let failed = Vec::from_iter(results.into_iter().flatten());
    assert!(failed.is_empty(), "these checks failed: {failed:?}");
    store.close().await;
}

/// One check's view of the application.
pub(super) struct App<'a> {
    pub(super) name: Name,
    pub(super) store: &'a BoxedStore,
    pub(super) address: &'a Address,
    observer: &'a PgPool,
    barrier: &'a Barrier,
}

impl App<'_> {
    /// Lets the test make its next change to the servers, and waits until it has.
    pub(super) async fn next_change(&self) {
        self.barrier.wait().await;
        self.barrier.wait().await;
    }

    pub(super) fn queue(&self, opts: QueueOpts) -> TypedQueue<BoxedEngine, i64> {
        self.store.queue(self.name, opts).unwrap().typed()
    }

    pub(super) fn stream(&self) -> TypedStream<BoxedEngine, i64> {
        self.store.stream(self.name).unwrap().typed()
    }

    pub(super) fn worker(&self) -> Worker<BoxedEngine, Name> {
        self.store.worker("app", self.name)
    }

    /// Returns a new fencing token, of which no row remains.
    pub(super) async fn draw_token(&self) -> i64 {
        let lock = retry(|| self.store.try_lock(self.name, "app", 60))
            .await
            .unwrap();
        let token = lock.token();
        lock.release().await.ok();
        token
    }

    /// Runs a query in which `$1` is the check's name.
    pub(super) async fn numbers(&self, query: &'static str) -> Vec<i64> {
        sqlx::query_scalar(query)
            .bind(self.name)
            .fetch_all(self.observer)
            .await
            .unwrap()
    }

    async fn wait_for(&self, query: &'static str, expected: &[i64]) {
        let deadline = Instant::now() + 30 * SECOND;
        while self.numbers(query).await != expected && Instant::now() < deadline {
            sleep(SECOND / 20).await;
        }
        assert_eq!(self.numbers(query).await, expected, "{query}");
    }

    /// Waits until the check's queues have no live job and its effects are exactly these. No job may have died.
    pub(super) async fn expect_effects(&self, expected: impl IntoIterator<Item = i64>) {
        self.wait_for(
            "SELECT id FROM alkstore.jobs WHERE split_part(queue, '.', 1) = $1",
            &[],
        )
        .await;
        let dead = sqlx::query_scalar("SELECT last_error FROM alkstore.dead_jobs WHERE queue = $1");
        let errors: Vec<String> = dead.bind(self.name).fetch_all(self.observer).await.unwrap();
        assert!(errors.is_empty(), "{errors:?}");
        let effects = "SELECT number FROM effects WHERE name = $1 ORDER BY 1";
        self.wait_for(effects, &Vec::from_iter(expected)).await;
    }
}

/// Records an effect. The table has no unique key, so a repeated effect stays visible.
pub(super) async fn book(tx: &mut Tx<BoxedEngine>, name: Name, number: i64) -> Result<(), Failure> {
    let connection: &mut PgConnection = tx.connection().downcast_mut().unwrap();
    connection
        .execute(AssertSqlSafe(format!(
            "INSERT INTO effects VALUES ('{name}', {number})"
        )))
        .await?;
    Ok(())
}

pub(super) async fn book_step(run: &Attempt<Name>, step: &str, number: i64) -> Result<(), Failure> {
    run.step_tx(step, async |tx: &mut Tx<BoxedEngine>| {
        book(tx, run.state, number).await
    })
    .await
}

/// Repeats a call while it fails on connections to the previous server.
pub(super) async fn retry<T, F: IntoFuture<Output = alkstore::Result<T>>>(
    mut call: impl FnMut() -> F,
) -> T {
    soon(async {
        loop {
            match call().await {
                Err(error) if error.is_transient() => sleep(SECOND / 100).await,
                result => return result.unwrap(),
            }
        }
    })
    .await
}

/// Holds handlers at one point until the test opens it, and counts them.
#[derive(Clone, Default)]
pub(super) struct Gate {
    arrivals: Arc<AtomicUsize>,
    opened: StopToken,
}

impl Gate {
    pub(super) async fn pass(&self) {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
        self.opened.cancelled().await;
    }

    pub(super) fn arrivals(&self) -> usize {
        self.arrivals.load(Ordering::SeqCst)
    }

    pub(super) async fn wait_for(&self, arrivals: usize) {
        eventually(async || self.arrivals() >= arrivals).await;
    }

    pub(super) fn open(&self) {
        self.opened.cancel();
    }
}

/// A worker that runs in the background.
pub(super) struct Running(StopToken, JoinHandle<alkstore::Result<Summary>>);

impl Running {
    pub(super) fn start<S: Clone + Send + Sync + 'static>(worker: Worker<BoxedEngine, S>) -> Self {
        let stop = StopToken::new();
        Self(stop.clone(), tokio::spawn(worker.run(stop)))
    }

    pub(super) async fn stop(self) {
        self.0.cancel();
        soon(self.1).await.unwrap().unwrap();
    }
}
