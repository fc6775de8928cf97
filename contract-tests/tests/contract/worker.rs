//! Workers on a paused clock: hours take no time, and each call of the engine is counted.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these are tests"
)]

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

/// An idle worker makes no calls, however many queues it has and however many jobs are delayed.
#[tokio::test(start_paused = true)]
async fn an_idle_worker_makes_no_calls() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let mut worker = store.worker("w", ());
    for n in 0..20 {
        let queue = queue(&store, &format!("queue {n}"));
        queue
            .each(&[0; 50])
            .delay(Duration::from_secs(3600))
            .send()
            .await
            .unwrap();
        worker = worker.handle(queue.slots(4), async |_, _| Ok(Done));
    }
    let (stop, run) = start(worker);
    sleep(Duration::from_secs(1)).await;
    let before = database.calls();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(database.calls(), before);
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 0);
}

/// Activity costs a call in about ten seconds of work, none after it, and none if it is switched off.
#[tokio::test(start_paused = true)]
async fn activity_is_recorded_in_aggregate() {
    for records in [true, false] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let jobs = queue(&store, "work");
        let worker = store.worker("w", ()).record_activity(records);
        let (stop, run) = start(worker.handle(jobs.slots(4), async |_, _| Ok(Done)));
        for round in 1..=2 {
            jobs.each(&[0; 100]).send().await.unwrap();
            sleep(Duration::from_secs(5)).await;
            let before = database.calls();
            sleep(Duration::from_secs(50)).await;
            assert_eq!(database.calls() - before, u64::from(records));
            let done = store
                .activity()
                .await
                .unwrap()
                .pop()
                .map(|queue| queue.last_hour().done);
            assert_eq!(done, records.then_some(100 * round));
        }
        let before = database.calls();
        stop.cancel();
        run.await.unwrap().unwrap();
        assert_eq!(database.calls(), before);
    }
}

/// A record that fails is dropped, and one that hangs delays the stop by two seconds.
#[tokio::test(start_paused = true)]
async fn a_failed_record_of_activity_harms_nothing() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let (stop, run) = start(
        store
            .worker("w", ())
            .handle(jobs.slots(1), async |_, _| Ok(Done)),
    );
    for connectivity in [
        Connectivity::Failing { transient: false },
        Connectivity::Up,
        Connectivity::Silent,
    ] {
        database.set_connectivity(Connectivity::Up);
        jobs.job(&0).send().await.unwrap();
        sleep(Duration::from_secs(5)).await;
        database.set_connectivity(connectivity);
        sleep(Duration::from_secs(10)).await;
    }
    stop.cancel();
    let ended = tokio::time::timeout(Duration::from_millis(2100), run).await;
    assert_eq!(ended.expect("it ends").unwrap().unwrap().done, 3);
    database.set_connectivity(Connectivity::Up);
    assert_eq!(store.activity().await.unwrap()[0].last_hour().done, 1);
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

/// The number of heartbeats does not depend on the number of running jobs, and no claim lapses.
#[tokio::test(start_paused = true)]
async fn heartbeats_do_not_grow_with_the_number_of_jobs() {
    for count in [1, 500] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let jobs = queue(&store, "work");
        jobs.each(&vec![0; count]).send().await.unwrap();
        let worker = store
            .worker("w", ())
            .handle(jobs.slots(count), async |_, _| {
                sleep(Duration::from_secs(3600)).await;
                Ok(Done)
            });
        let (stop, run) = start(worker);
        sleep(Duration::from_secs(10)).await;
        let before = database.calls();
        sleep(Duration::from_secs(600)).await;
        let calls = database.calls() - before;
        // One for each quarter to third of the lease of a minute.
        assert!((28..=42).contains(&calls), "{calls} calls for {count} jobs");
        sleep(Duration::from_secs(3600)).await;
        stop.cancel();
        assert_eq!(run.await.unwrap().unwrap().done, count as u64);
    }
}

/// A worker outlives an outage: jobs that end meanwhile are acked after it, and later ones run.
#[tokio::test(start_paused = true)]
async fn a_worker_outlives_an_outage() {
    for transient in [true, false] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let jobs = queue(&store, "work");
        let runs = Arc::new(AtomicUsize::new(0));
        jobs.each(&[0, 1]).send().await.unwrap();
        let worker = store.worker("w", Arc::clone(&runs));
        let worker = worker.handle(jobs.slots(2), async |attempt, _| {
            attempt.state.fetch_add(1, Ordering::SeqCst);
            sleep(Duration::from_secs(10)).await;
            Ok(Done)
        });
        let (stop, run) = start(worker.schedules());
        sleep(Duration::from_secs(5)).await;
        database.set_connectivity(Connectivity::Failing { transient });
        sleep(Duration::from_secs(30)).await;
        database.set_connectivity(Connectivity::Up);
        jobs.job(&2).send().await.unwrap();
        sleep(Duration::from_secs(200)).await;
        stop.cancel();
        let summary = run.await.unwrap().unwrap();
        // An error that is not transient may be an answer: then the job runs again after its lease.
        assert_eq!(summary.done, 3);
        assert!(!transient || summary.lost == 0);
        assert_eq!(runs.load(Ordering::SeqCst) as u64, 3 + summary.lost);
    }
}

/// A stop ends while the database does not answer.
#[tokio::test(start_paused = true)]
async fn a_worker_stops_though_the_database_is_silent() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.job(&0).send().await.unwrap();
    let worker = store.worker("w", ()).handle(jobs.slots(1), async |_, _| {
        sleep(Duration::from_secs(1)).await;
        Ok(Done)
    });
    let (stop, run) = start(worker.schedules().grace(Duration::from_secs(5)));
    sleep(Duration::from_millis(500)).await;
    database.set_connectivity(Connectivity::Silent);
    sleep(Duration::from_secs(2)).await;
    stop.cancel();
    let ended = tokio::time::timeout(Duration::from_secs(30), run).await;
    ended.expect("it ends").unwrap().unwrap();
}

/// A slot is free when its handler has ended. The next job does not wait for the completion.
#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "only `prefetch(n)` holds a known number of jobs")]
async fn a_completion_does_not_occupy_the_slot() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let enqueued = jobs.each(&[0; 3]).send();
    enqueued.await.unwrap();
    let started = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&started));
    let worker = worker.queue(&jobs, 1, async |attempt, _| {
        attempt.state.fetch_add(1, Ordering::SeqCst);
        // Short enough that the prefetched jobs start without a recheck, which would fail too.
        sleep(Duration::from_millis(100)).await;
        Err::<Done, _>("it fails".into())
    });
    let (stop, run) = start(worker.prefetch(2));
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

/// An attempt is cancelled at the end of its lease if the database does not answer, also if other leases
/// are longer.
#[tokio::test(start_paused = true)]
async fn an_attempt_is_cancelled_when_its_lease_ends_in_silence() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let mut worker = store.worker("w", ());
    let cancelled = Arc::new(AtomicUsize::new(0));
    for lease in [10, 1000] {
        let opts = QueueOpts::default().lease(Duration::from_secs(lease));
        let queue = store
            .queue(&lease.to_string(), opts)
            .unwrap()
            .typed::<i64>();
        queue.job(&0).send().await.unwrap();
        let cancelled = Arc::clone(&cancelled);
        worker = worker.handle(queue.slots(1), move |attempt, _| {
            let cancelled = Arc::clone(&cancelled);
            async move {
                attempt.cancel.cancelled().await;
                cancelled.fetch_add(1, Ordering::SeqCst);
                Ok(Done)
            }
        });
    }
    let (stop, run) = start(worker.grace(Duration::ZERO));
    sleep(Duration::from_secs(1)).await;
    database.set_connectivity(Connectivity::Silent);
    sleep(Duration::from_secs(12)).await;
    assert_eq!(cancelled.load(Ordering::SeqCst), 1);
    stop.cancel();
    run.await.unwrap().unwrap();
}

/// A worker that cannot listen reads its queues at an interval.
#[tokio::test(start_paused = true)]
async fn a_worker_that_cannot_listen_runs_its_jobs() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    database.set_connectivity(Connectivity::Deaf);
    let (stop, run) = start(
        store
            .worker("w", ())
            .handle(jobs.slots(1), async |_, _| Ok(Done)),
    );
    for _ in 0..3 {
        process(&database)
            .queue("work", QueueOpts::default())
            .unwrap()
            .enqueue(&0, EnqueueOpts::default())
            .await
            .unwrap();
        sleep(Duration::from_secs(4000)).await;
    }
    database.set_connectivity(Connectivity::Up);
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 3);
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

/// A store may be closed right after the stop, while a call of the worker is on its way.
#[tokio::test(start_paused = true)]
async fn a_call_that_fails_after_the_stop_is_no_error() {
    for _ in 0..20 {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let worker = store.worker("w", ()).sweep(Duration::from_secs(1));
        let (stop, run) =
            start(worker.handle(queue(&store, "work").slots(1), async |_, _| Ok(Done)));
        sleep(Duration::from_millis(100)).await;
        database.set_connectivity(Connectivity::Silent);
        sleep(Duration::from_secs(2)).await;
        stop.cancel();
        database.set_connectivity(Connectivity::Failing { transient: true });
        store.close().await;
        run.await.unwrap().unwrap();
    }
}

/// The sweeps of all queues warn as rarely as those of one.
#[tokio::test(start_paused = true)]
async fn warnings_of_sweeps_do_not_grow_with_the_number_of_queues() {
    let warnings = crate::scheduler::Warnings::default();
    let _guard = crate::log_to(warnings.clone());
    let database = Database::on_tokio_time();
    let store = process(&database);
    let mut worker = store.worker("w", ()).sweep(Duration::from_secs(1));
    for n in 0..10 {
        worker = worker.handle(queue(&store, &n.to_string()).slots(1), async |_, _| {
            Ok(Done)
        });
    }
    let (stop, run) = start(worker);
    sleep(Duration::from_millis(100)).await;
    database.set_connectivity(Connectivity::Failing { transient: true });
    sleep(Duration::from_secs(6)).await;
    assert_eq!(warnings.0.load(Ordering::SeqCst), 2);
    stop.cancel();
    run.await.unwrap().unwrap();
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
async fn the_steps_of_a_drain_do_not_ask_empty_queues() {
    let mut calls = Vec::new();
    for (empty, minutes) in [(0, 100), (0, 200), (9, 100), (9, 200)] {
        let database = Database::new();
        let store = process(&database);
        let opts = alkstore::ScheduleOpts::default();
        store
            .schedule("tick", "@every 1m", "0", &0, opts)
            .await
            .unwrap();
        let mut worker = store.worker("w", ()).schedules().sweep(alkstore::MINUTE);
        for name in 0..=empty {
            worker = worker.handle(queue(&store, &name.to_string()).slots(1), async |_, _| {
                Ok(())
            });
        }
        let drained = worker
            .drain_for(&database.clock(), minutes * alkstore::MINUTE)
            .await;
        assert_eq!(drained.unwrap().done, u64::from(minutes));
        calls.push(database.calls());
    }
    let (alone, beside) = (calls[1] - calls[0], calls[3] - calls[2]);
    // The clock also runs, which may add a step.
    assert!(beside < alone + 100 && beside < 1500, "{calls:?}");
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
async fn an_idle_queue_is_read_again_after_two_minutes() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    start(
        store
            .worker("w", ())
            .handle(jobs.slots(1), async |_, _| Ok(Done)),
    );
    sleep(SECOND).await;
    let before = database.calls();
    sleep(118 * SECOND).await;
    assert_eq!(database.calls(), before);
    sleep(2 * SECOND).await;
    assert!(database.calls() > before);
}

#[tokio::test(start_paused = true)]
async fn a_queue_at_its_limit_is_read_every_second() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.set_policy(Policy::default().limit(1)).await.unwrap();
    jobs.each(&[0, 1]).send().await.unwrap();
    let _held = jobs.claim_one("other").await.unwrap().unwrap();
    start(
        store
            .worker("w", ())
            .handle(jobs.slots(1), async |_, _| Ok(Done)),
    );
    sleep(SECOND / 2).await;
    for _ in 0..10 {
        let before = database.calls();
        sleep(SECOND).await;
        let calls = database.calls() - before;
        assert!((1..=3).contains(&calls), "{calls} calls in a second");
    }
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
async fn concurrent_jobs_share_claims_and_acks() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.each(&[0; 50]).send().await.unwrap();
    let (stop, run) = start(store.worker("w", ()).handle(jobs.slots(50), async |_, _| {
        sleep(SECOND).await;
        Ok(Done)
    }));
    sleep(2 * SECOND).await;
    assert!(database.calls() < 20, "{} calls", database.calls());
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 50);
}

#[tokio::test(start_paused = true)]
async fn a_queue_has_one_claim_in_flight() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.each(&[1, 2, 3, 4, 5]).send().await.unwrap();
    start(store.worker("w", ()).handle(jobs.slots(4), async |_, n| {
        sleep(u32::try_from(5 + n)? * SECOND).await;
        Ok(Done)
    }));
    // By now the busy worker has finished checking for expired jobs.
    sleep(5 * SECOND + SECOND / 2).await;
    database.set_connectivity(Connectivity::Silent);
    let before = database.calls();
    // Four slots become free, one after another, while one claim and one ack hang.
    sleep(4 * SECOND).await;
    let calls = database.calls() - before;
    assert!((1..=2).contains(&calls), "{calls} calls in flight");
}

#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "only `prefetch(n)` holds a known number of jobs")]
async fn a_claim_that_reveals_a_new_limit_releases_the_surplus() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let worker = store.worker("w", ()).prefetch(3);
    start(worker.queue(&queue(&store, "work"), 1, async |_, _| {
        sleep(600 * SECOND).await;
        Ok(Done)
    }));
    sleep(SECOND).await;
    let jobs = queue(&process(&database), "work");
    jobs.set_policy(Policy::default().limit(10)).await.unwrap();
    jobs.each(&[0; 4]).send().await.unwrap();
    sleep(SECOND / 10).await;
    let rest = jobs.claim_batch("other", 10).await.unwrap();
    assert_eq!(Vec::from_iter(rest.iter().map(|job| job.attempts)), [1; 3]);
}

/// The outage hits the first job's commit and the second job's `BEGIN`.
#[tokio::test(start_paused = true)]
#[expect(deprecated, reason = "only `prefetch(n)` holds a known number of jobs")]
async fn an_outage_costs_an_attempt_only_if_the_handler_ran() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.each(&[0, 1]).send().await.unwrap();
    let (sender, calls) = std::sync::mpsc::channel();
    let worker = store.worker("w", sender).prefetch(1);
    start(worker.queue_tx_fn(&jobs, 1, async |_, attempt, n| {
        attempt.state.send((n, attempt.attempts))?;
        sleep(SECOND / 10).await;
        Ok(Done)
    }));
    sleep(SECOND / 20).await;
    database.set_connectivity(Connectivity::Failing { transient: true });
    sleep(SECOND).await;
    database.set_connectivity(Connectivity::Up);
    sleep(600 * SECOND).await;
    let mut calls = Vec::from_iter(calls.try_iter());
    calls.sort_unstable();
    assert_eq!(calls, [(0, 1), (0, 2), (1, 1)]);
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

/// A job that has waited can't be rechecked during an outage, so it must not start.
#[tokio::test(start_paused = true)]
async fn an_outage_does_not_hide_a_cancel() {
    for transient in [true, false] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        let elsewhere = queue(&process(&database), "work");
        let ids = elsewhere.each(&[1, 2]).send().await.unwrap();
        let (sender, mut batches) = tokio::sync::mpsc::unbounded_channel();
        let source = queue(&store, "work")
            .batches(9)
            .wait(Duration::from_secs(5));
        let worker = store.worker("w", sender);
        let (stop, run) = start(worker.handle(source, async |batch, numbers| {
            Ok(batch.state.send(numbers)?)
        }));
        sleep(Duration::from_secs(1)).await;
        assert!(elsewhere.cancel(ids[0]).await.unwrap());
        database.set_connectivity(Connectivity::Failing { transient });
        sleep(Duration::from_secs(10)).await;
        database.set_connectivity(Connectivity::Up);
        assert_eq!(batches.recv().await, Some(vec![2]));
        stop.cancel();
        run.await.unwrap().unwrap();
    }
}
