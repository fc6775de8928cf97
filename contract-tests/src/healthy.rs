//! Workers of random shapes, in which nothing crashes: every job runs once, and none dies.
//!
//! A seed decides the slots, the connections, the lease, the time of the handlers and their kind.
//! `ALKSTORE_SEED` sets the first seed. `ALKSTORE_SIZE` sets their number.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{BoxedEngine, BoxedStore, QueueOpts, StopToken, Tx};
use futures::StreamExt as _;
use tokio::time::{sleep, timeout};

use crate::dials;
use crate::run::current_thread;
use crate::support::on_thread;
use crate::worker::put;

/// Number of seeds that run at the same time.
const AT_ONCE: usize = 4;

/// The id and the attempt of each run.
type Runs = Arc<Mutex<Vec<(i64, i64)>>>;

/// The connections of a store under test.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Connections {
    /// Size of the pool, from 1 to 10.
    pub pool: u32,
    /// The pool is the application's.
    pub over_pool: bool,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Plain,
    Transaction,
    Blocking,
    Batch,
}

/// Runs a worker for each seed. `open` returns a store on an empty database, and what keeps that database.
///
/// # Panics
///
/// If a job runs twice, uses an attempt without running, or is not done.
pub async fn run<K>(open: impl AsyncFn(Connections) -> (BoxedStore, K)) {
    let seeds = dials::size(12_u64, 120);
    let first = dials::seed().unwrap_or(0);
    let one = async |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let connections = Connections {
            pool: rng.u32(1..=10),
            over_pool: rng.bool(),
        };
        let (store, _database) = open(connections).await;
        check(&store, &format!("seed {seed}, {connections:?}"), rng).await;
        store.close().await;
    };
    futures::stream::iter((0..seeds).map(|n| first.wrapping_add(n)))
        .for_each_concurrent(AT_ONCE, one)
        .await;
}

async fn work(attempt: &Attempt<Runs>, millis: i64) -> Result<Done, Failure> {
    attempt
        .state
        .lock()
        .unwrap()
        .push((attempt.id, attempt.attempts));
    sleep(Duration::from_millis(millis.unsigned_abs())).await;
    Ok(Done)
}

async fn in_tx(
    _: &mut Tx<BoxedEngine>,
    attempt: Attempt<Runs>,
    millis: i64,
) -> Result<Done, Failure> {
    work(&attempt, millis).await
}

async fn check(store: &BoxedStore, case: &str, mut rng: fastrand::Rng) {
    use alkstore::engine::Backend as _;

    let kinds = [
        Kind::Plain,
        Kind::Transaction,
        Kind::Transaction,
        Kind::Blocking,
        Kind::Batch,
    ];
    let kind = rng.choice(kinds).expect("there are kinds");
    let most_slots = if rng.bool() { 10 } else { 100 };
    let (slots, lease) = (rng.usize(1..=most_slots), rng.i64(1..=2));
    let case = format!("{case}, {kind:?}, {slots} slots, lease {lease} s");
    let long_jobs = match kind {
        Kind::Plain | Kind::Batch => slots,
        Kind::Transaction => store
            .engine()
            .max_transactions()
            .unwrap_or(slots)
            .min(slots),
        Kind::Blocking => 1,
    };
    let mut times: Vec<_> = (0..long_jobs)
        .map(|_| lease * 1000 + rng.i64(900..1300))
        .collect();
    times.extend((0..slots + 5).map(|_| rng.i64(0..10)));
    if matches!(kind, Kind::Blocking) {
        rng.shuffle(&mut times);
    }
    let opts = QueueOpts::default().lease(Duration::from_secs(lease.unsigned_abs()));
    let queue = store.queue("work", opts.max_attempts(1)).unwrap().typed();
    let ids = put(&queue, times).await;

    let (runs, stop) = (Runs::default(), StopToken::new());
    let worker = store.worker("w", Arc::clone(&runs));
    let worker = match kind {
        Kind::Plain => worker.handle(queue.slots(slots), async |attempt, millis| {
            work(&attempt, millis).await
        }),
        Kind::Transaction => worker.handle_tx(queue.slots(slots), in_tx),
        Kind::Blocking => worker.handle(queue.slots(slots), async |attempt, millis| {
            work(&attempt, 1).await?;
            std::thread::sleep(Duration::from_millis(millis.unsigned_abs()));
            Ok(Done)
        }),
        Kind::Batch => worker.handle(queue.batches(slots), async |batch, times| {
            let jobs = batch
                .iter()
                .zip(times)
                .map(|(attempt, millis)| work(attempt, millis));
            Ok(futures::future::join_all(jobs).await)
        }),
    };
    let runtime = if rng.bool() {
        current_thread
    } else {
        crate::run::multi_thread
    };
    let run = worker.run(stop.clone());
    let all_started = async {
        while runs.lock().unwrap().len() < ids.len() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let end = async {
        timeout(Duration::from_secs(40), all_started).await.ok();
        stop.cancel();
    };
    let (summary, ()) = tokio::join!(on_thread(move || runtime().block_on(run)), end);
    let mut runs = runs.lock().unwrap().clone();
    runs.sort_unstable();
    let summary = summary.unwrap();
    assert_eq!(summary.done, ids.len() as u64, "{case}: {summary:?}");
    assert_eq!(
        runs,
        Vec::from_iter(ids.iter().map(|id| (*id, 1))),
        "{case}"
    );
}
