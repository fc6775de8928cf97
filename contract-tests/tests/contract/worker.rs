//! Workers on a paused clock: hours take no time, and each call of the engine is counted.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these are tests"
)]

mod bounds;
mod call_counts;
mod health;
mod outages;
mod releases;
mod setup;
mod standby;
mod suspend;
mod workflows;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use alkstore::worker::{Done, Failure, Received, Summary, Worker};
use alkstore::{EnqueueOpts, Policy, QueueOpts, Result, SECOND, StopToken, Store, TypedQueue};
use alkstore_contract_tests::reference::{Connectivity, Database, Reference};
use tokio::task::JoinHandle;
use tokio::time::sleep;

type Queue = TypedQueue<Reference, i64>;

fn process(database: &Arc<Database>) -> Store<Reference> {
    Store::new(Reference::new(Arc::clone(database)))
}

fn queue(store: &Store<Reference>, name: &str) -> Queue {
    let opts = QueueOpts::default().lease(Duration::from_secs(60));
    store.queue(name, opts).unwrap().typed()
}

fn start<S: Clone + Send + Sync + 'static>(
    worker: Worker<Reference, S>,
) -> (StopToken, JoinHandle<Result<Summary>>) {
    let stop = StopToken::new();
    let run = worker.run(stop.clone());
    (stop, tokio::spawn(run))
}

/// A delayed job starts when its second begins.
#[tokio::test(start_paused = true)]
async fn a_delayed_job_starts_on_time() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let worker = store.worker("w", Arc::clone(&database));
    let worker = worker.handle(jobs.slots(1), async |attempt, _| {
        let due = Duration::from_secs(u64::try_from(attempt.run_at)?);
        let late = attempt.state.time() - due;
        assert!(late < Duration::from_millis(5), "{late:?} late");
        Ok(Done)
    });
    let (stop, run) = start(worker);
    for delay in [100, 1, 3600, 7] {
        sleep(Duration::from_millis(1234)).await;
        let opts = EnqueueOpts::default().delay(Duration::from_secs(delay));
        alkstore::Queue::enqueue(&jobs, &0, opts).await.unwrap();
        sleep(Duration::from_secs(delay + 1)).await;
    }
    stop.cancel();
    let summary = run.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.retried), (4, 0));
}

/// A slot is free when its handler has ended. The next job does not wait for the completion.
#[tokio::test(start_paused = true)]
async fn a_completion_does_not_occupy_the_slot() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let enqueued = jobs.each(&[0; 3]).send();
    enqueued.await.unwrap();
    let started = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&started));
    let worker = worker.handle(jobs.slots(1).__prefetch(2), async |attempt, _| {
        attempt.state.fetch_add(1, Ordering::SeqCst);
        // Short enough that the prefetched jobs start without a recheck, which would fail too.
        sleep(Duration::from_millis(100)).await;
        Err::<Done, _>("it fails".into())
    });
    let (stop, run) = start(worker);
    sleep(Duration::from_millis(50)).await;
    database.set_connectivity(Connectivity::Failing { transient: true });
    // Shorter than the first retry's back-off.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(started.load(Ordering::SeqCst), 3);
    stop.cancel();
    database.set_connectivity(Connectivity::Up);
    assert_eq!(run.await.unwrap().unwrap().retried, 3);
}

/// The state of a worker, which panics in the next clone if it is told to.
struct Fragile(Arc<AtomicBool>);

impl Clone for Fragile {
    fn clone(&self) -> Self {
        assert!(!self.0.swap(false, Ordering::SeqCst), "this clone panics");
        Self(Arc::clone(&self.0))
    }
}

/// A panic outside of a handler fails its attempt, and costs neither the slot nor the job.
#[tokio::test(start_paused = true)]
async fn a_panic_around_a_handler_does_not_end_the_worker() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let panics = Arc::new(AtomicBool::new(false));
    let worker = store.worker("w", Fragile(Arc::clone(&panics)));
    let worker = worker.handle(jobs.slots(1), async |_, _| Ok(Done));
    panics.store(true, Ordering::SeqCst);
    let (stop, run) = start(worker);
    let enqueued = jobs.each(&[0; 3]).send();
    enqueued.await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(!panics.load(Ordering::SeqCst));
    stop.cancel();
    let summary = run.await.unwrap().unwrap();
    assert_eq!((summary.done, summary.retried), (3, 1));
}

/// A stop does not wait for the pause of a consumer that cannot read.
#[tokio::test(start_paused = true)]
async fn a_stop_ends_the_pause_of_a_consumer() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let stream = store.stream("events").unwrap();
    let (stop, run) = start(
        store
            .worker("w", ())
            .handle_tx(stream.clone().typed().consumer("c"), project),
    );
    database.set_connectivity(Connectivity::Failing { transient: true });
    sleep(Duration::from_secs(500)).await;
    let stopped = tokio::time::Instant::now();
    stop.cancel();
    run.await.unwrap().unwrap();
    assert!(stopped.elapsed() < Duration::from_secs(1));
}

/// Trims consider a consumer however early its worker was stopped.
#[tokio::test(start_paused = true)]
async fn a_worker_that_is_stopped_at_once_lists_its_consumers() {
    let store = process(&Database::on_tokio_time());
    let stream = store.stream("events").unwrap();
    let worker = store
        .worker("w", ())
        .handle_tx(stream.clone().typed().consumer("c"), project);
    let (stop, run) = start(
        worker.handle(
            stream
                .clone()
                .typed()
                .by_key(queue(&store, "work").slots(1)),
            async |_, _| Ok(Done),
        ),
    );
    stop.cancel();
    run.await.unwrap().unwrap();
    assert_eq!(stream.consumers("", 9).await.unwrap().len(), 2);
}

async fn project(
    _tx: &mut alkstore::Tx<Reference>,
    _event: Received<()>,
    _n: i64,
) -> std::result::Result<Done, Failure> {
    Ok(Done)
}

#[tokio::test]
async fn a_handler_is_called_without_a_drain() {
    use alkstore::testing::{attempt, output_of, progress_of, received};

    let handler = async |attempt: alkstore::worker::Attempt<i64>| {
        attempt.progress(&attempt.headers.get("tenant"))?;
        attempt.output(&(attempt.state + attempt.attempts))
    };
    let attempt = attempt(40).with_attempts(2).with_header("tenant", "ada");
    assert_eq!(output_of::<i64>(&attempt).unwrap(), None);
    handler(attempt.clone()).await.unwrap();
    assert_eq!(output_of(&attempt).unwrap(), Some(42));
    assert_eq!(progress_of(&attempt).unwrap(), Some("ada".to_owned()));
    let event = received(()).with_offset(7).with_header("tenant", "ada");
    assert_eq!(
        (event.offset, event.headers.get("tenant")),
        (7, Some("ada"))
    );
}

#[tokio::test(start_paused = true)]
async fn heartbeats_continue_while_run_is_not_polled() {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    jobs.job(&0).send().await.unwrap();
    let worker = store.worker("w", ()).handle(jobs.slots(1), async |_, _| {
        sleep(600 * SECOND).await;
        Ok(Done)
    });
    let stop = StopToken::new();
    let mut run = std::pin::pin!(worker.run(stop.clone()));
    assert!(tokio::time::timeout(SECOND, &mut run).await.is_err());
    sleep(300 * SECOND).await;
    assert!(jobs.claim_one("other").await.unwrap().is_none());
    sleep(400 * SECOND).await;
    stop.cancel();
    assert_eq!(run.await.unwrap().done, 1);
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_reveals_a_new_limit_releases_the_surplus() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let worker = store.worker("w", ());
    start(worker.handle(
        queue(&store, "work").slots(1).__prefetch(3),
        async |_, _| {
            sleep(600 * SECOND).await;
            Ok(Done)
        },
    ));
    sleep(SECOND).await;
    let jobs = queue(&process(&database), "work");
    jobs.set_policy(Policy::default().limit(10)).await.unwrap();
    jobs.each(&[0; 4]).send().await.unwrap();
    sleep(SECOND / 10).await;
    let rest = jobs.claim_batch("other", 10).await.unwrap();
    assert_eq!(Vec::from_iter(rest.iter().map(|job| job.attempts)), [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_claim_cancels_one_attempt_and_shutdown_cancels_all() {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    let ids = jobs.each(&[0, 1, 2]).send().await.unwrap();
    let (sender, cancelled) = std::sync::mpsc::channel();
    let (stop, run) = start(
        store
            .worker("w", sender)
            .handle(jobs.slots(3), async |attempt, n| {
                attempt.cancel.cancelled().await;
                attempt.state.send(n)?;
                Ok(Done)
            }),
    );
    sleep(SECOND).await;
    assert!(jobs.cancel(ids[1]).await.unwrap());
    sleep(60 * SECOND).await;
    assert_eq!(Vec::from_iter(cancelled.try_iter()), [1]);
    stop.cancel();
    run.await.unwrap().unwrap();
    assert_eq!(cancelled.try_iter().count(), 2);
}

/// Runs in real time, because automatic prefetch measures how long claims take.
#[tokio::test]
async fn prefetched_jobs_start_in_order_and_are_released_on_shutdown() {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    jobs.each(&Vec::from_iter(0..600)).send().await.unwrap();
    let (sender, started) = std::sync::mpsc::channel();
    let stop = StopToken::new();
    let worker = store
        .worker("w", stop.clone())
        .handle(jobs.slots(1), async move |attempt, n| {
            sender.send(n)?;
            if n == 300 {
                attempt.state.cancel();
            }
            Ok(Done)
        });
    worker.run(stop).await.unwrap();
    assert_eq!(Vec::from_iter(started.try_iter()), Vec::from_iter(0..=300));
    let rest = jobs.claim_batch("other", 600).await.unwrap();
    assert_eq!(
        Vec::from_iter(rest.iter().map(|job| job.attempts)),
        [1; 299]
    );
}

#[tokio::test(start_paused = true)]
async fn a_worker_sweeps_about_every_ten_minutes_by_default() {
    let store = process(&Database::on_tokio_time());
    let opts = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let jobs = store.queue("work", opts).unwrap().typed::<i64>();
    let worker = store.worker("w", ());
    start(worker.handle(jobs.slots(1), async |_, _| {
        Err::<(), _>(alkstore::worker::Failure::permanent("a bad job"))
    }));
    // Jitter moves each sweep by up to a quarter of its delay.
    for (kept_s, deleted_s) in [(5, 5), (440, 310)] {
        let id = jobs.job(&0).send().await.unwrap();
        sleep(kept_s * SECOND).await;
        assert!(jobs.get_job(id).await.unwrap().is_some());
        sleep(deleted_s * SECOND).await;
        assert!(jobs.get_job(id).await.unwrap().is_none());
    }
}

/// A process may be replaced long before its interval has passed.
#[tokio::test(start_paused = true)]
async fn the_first_sweep_comes_within_ten_seconds() {
    let store = process(&Database::on_tokio_time());
    let opts = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let jobs = store.queue("work", opts).unwrap().typed::<i64>();
    for _deploy in 0..20 {
        let id = jobs.job(&0).send().await.unwrap();
        let job = jobs.claim_one("w").await.unwrap().unwrap();
        assert!(job.fail(None).await.unwrap());
        let worker = store.worker("w", ()).sweep(alkstore::DAY);
        let (stop, run) = start(worker.handle(jobs.slots(1), async |_, _| Ok(Done)));
        sleep(10 * SECOND).await;
        assert!(jobs.get_job(id).await.unwrap().is_none());
        stop.cancel();
        run.await.unwrap().unwrap();
    }
}
