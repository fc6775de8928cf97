//! How many calls a worker makes to its engine.

use super::*;

const AFTER_FIRST_SWEEP: Duration = Duration::from_secs(10);

/// Between its sweeps, an idle worker makes no calls, however many queues it has and however many jobs are delayed.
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
    sleep(AFTER_FIRST_SWEEP).await;
    let before = database.calls();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(database.calls(), before);
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 0);
}

/// A database without schedules costs nothing but sweeps. Another service's ticks wake the worker,
/// as the timer of an engine that polls does, and cause few reads.
#[tokio::test(start_paused = true)]
async fn a_worker_without_schedules_rarely_looks_for_them() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let add_foreign_schedule = async || {
        let opts = alkstore::ScheduleOpts::default();
        let foreign = store.schedule("tick", "@every 1h", "other", &0, opts);
        foreign.await.unwrap();
    };
    let before = database.calls();
    jobs.sweep_expired().await.unwrap();
    let per_sweep = database.calls() - before;
    let worker = store.worker("w", ());
    start(worker.handle(jobs.slots(1), async |_, _| Ok(Done)));
    sleep(AFTER_FIRST_SWEEP).await;
    let before = database.calls();
    sleep(alkstore::HOUR).await;
    let calls = database.calls() - before;
    // The queue is read every two minutes, with three calls, and swept up to eight times.
    assert!(calls <= 3 * 30 + 8 * per_sweep, "{calls} calls");

    let mut calls = 0;
    for _ in 0..1200 {
        add_foreign_schedule().await;
        let before = database.calls();
        sleep(SECOND / 4).await;
        calls += database.calls() - before;
    }
    assert!((1..150).contains(&calls), "{calls} calls in five minutes");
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
        sleep(AFTER_FIRST_SWEEP).await;
        // The first record comes early.
        jobs.job(&0).send().await.unwrap();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(store.activity().await.unwrap().len(), usize::from(records));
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
            assert_eq!(done, records.then_some(1 + 100 * round));
        }
        let before = database.calls();
        stop.cancel();
        run.await.unwrap().unwrap();
        assert_eq!(database.calls(), before);
    }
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
        let mut worker = store.worker("w", ()).sweep(alkstore::MINUTE);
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
    sleep(AFTER_FIRST_SWEEP).await;
    let before = database.calls();
    sleep(109 * SECOND).await;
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
    sleep(AFTER_FIRST_SWEEP + SECOND / 2).await;
    for _ in 0..10 {
        let before = database.calls();
        sleep(SECOND).await;
        let calls = database.calls() - before;
        assert!((1..=3).contains(&calls), "{calls} calls in a second");
    }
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
    start(store.worker("w", ()).handle(jobs.slots(4), async |_, n| {
        sleep(u32::try_from(5 + n)? * SECOND).await;
        Ok(Done)
    }));
    sleep(AFTER_FIRST_SWEEP).await;
    jobs.each(&[1, 2, 3, 4, 5]).send().await.unwrap();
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
async fn a_trim_does_not_page_through_similar_names() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let orders = store.stream("orders").unwrap();
    let opts = alkstore::worker::TrimOpts::default().max_events(0);
    let mut calls = Vec::new();
    for others in [0, 300] {
        for number in 0..others {
            let stream = store.stream(&format!("order-{number}")).unwrap();
            stream.publish(&()).await.unwrap();
        }
        orders.publish(&()).await.unwrap();
        let before = database.calls();
        store
            .worker("w", ())
            .trim(&orders, opts.clone())
            .drain_now()
            .await
            .unwrap();
        calls.push(database.calls() - before);
        assert!(orders.read_since(0, 9).await.unwrap().is_empty());
    }
    assert_eq!(calls[0], calls[1]);
}
