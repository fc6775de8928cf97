//! Workers whose database fails or stops answering.

use super::*;

/// Claims go through `write_batch`, so it must check connectivity too. During a `Silent` outage, a
/// claim times out.
#[tokio::test(start_paused = true)]
async fn a_simulated_outage_blocks_claims() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = store.queue("work", QueueOpts::default()).unwrap();
    jobs.enqueue(&0, EnqueueOpts::default()).await.unwrap();
    for connectivity in [
        Connectivity::Failing { transient: true },
        Connectivity::Silent,
    ] {
        database.set_connectivity(connectivity);
        assert!(jobs.claim_one("w").await.unwrap_err().is_transient());
    }
    database.set_connectivity(Connectivity::Up);
    let claim = jobs.claim_one("w").await.unwrap().unwrap();
    assert_eq!(claim.job().attempts, 1);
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
        // The first record comes early.
        Connectivity::Up,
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
    assert_eq!(ended.expect("it ends").unwrap().unwrap().done, 4);
    database.set_connectivity(Connectivity::Up);
    assert_eq!(store.activity().await.unwrap()[0].last_hour().done, 2);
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
    let log = crate::logs::Logs::all();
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
    assert_eq!(log.count_at(tracing::Level::WARN), 2);
    stop.cancel();
    run.await.unwrap().unwrap();
}

/// The outage hits the first job's ack and the second job's `BEGIN`.
#[tokio::test(start_paused = true)]
async fn an_outage_costs_an_attempt_only_if_the_handler_ran() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.each(&[0, 1]).send().await.unwrap();
    let (sender, calls) = std::sync::mpsc::channel();
    let worker = store.worker("w", sender);
    start(
        worker.handle_tx(jobs.slots(1).__prefetch(1), async |_, attempt, n| {
            attempt.state.send((n, attempt.attempts))?;
            sleep(SECOND / 10).await;
            Ok(Done)
        }),
    );
    sleep(SECOND / 20).await;
    database.set_connectivity(Connectivity::Failing { transient: true });
    sleep(SECOND).await;
    database.set_connectivity(Connectivity::Up);
    sleep(600 * SECOND).await;
    let mut calls = Vec::from_iter(calls.try_iter());
    calls.sort_unstable();
    assert_eq!(calls, [(0, 1), (0, 2), (1, 1)]);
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
