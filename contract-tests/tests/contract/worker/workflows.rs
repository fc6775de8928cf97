//! What the matrix can't observe about workflows: database outages, call counts and the log.

use alkstore::worker::StepRetry;
use alkstore::{MINUTE, SignalName};

use super::*;
use crate::logs::Logs;

/// If the workflow saw the outage as the step's failure, it would compensate for a step that worked.
#[tokio::test(start_paused = true)]
async fn an_outage_is_not_reported_as_a_failed_try() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.job(&1).send().await.unwrap();
    let returned = Arc::new(AtomicUsize::new(0));
    let results = Arc::clone(&returned);
    let worker = store.worker("w", Arc::clone(&database));
    let (stop, running) = start(worker.handle(jobs.slots(1), async move |run, _| {
        let book = async || {
            if run.claims == 1 {
                run.state
                    .set_connectivity(Connectivity::Failing { transient: true });
            }
            Ok(())
        };
        let booked = run.try_step("book", StepRetry::attempts(1), book).await;
        results.fetch_add(1, Ordering::SeqCst);
        booked?
    }));
    sleep(2 * MINUTE).await;
    database.set_connectivity(Connectivity::Up);
    sleep(2 * MINUTE).await;
    stop.cancel();
    assert_eq!(running.await.unwrap().unwrap().done, 1);
    assert_eq!(returned.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_running_worker_reports_unconsumed_signals() {
    let log = Logs::all();
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    for id in jobs.each(&[1, 2, 3]).send().await.unwrap() {
        let calls = database.calls();
        let order = jobs.workflow(id);
        assert_eq!(database.calls(), calls, "a handle needs no query");
        order.signal(SignalName::new("paid"), &5).await.unwrap();
    }
    let worker = store
        .worker("w", ())
        .handle(jobs.slots(1), async |_, _| Ok(()));
    let (stop, running) = start(worker);
    sleep(SECOND).await;
    stop.cancel();
    assert_eq!(running.await.unwrap().unwrap().unconsumed_signals, 3);
    assert_eq!(log.count_at(tracing::Level::WARN), 3);
}

/// The failure isn't stored, so the job must survive for the next worker to retry or compensate.
#[tokio::test(start_paused = true)]
async fn a_try_that_fails_permanently_during_shutdown_is_released() {
    let store = process(&Database::on_tokio_time()).boxed();
    let jobs = store
        .queue("work", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let id = jobs.job(&1).send().await.unwrap();
    let stop = StopToken::new();
    let worker = store
        .worker("w", stop.clone())
        .handle(jobs.slots(1), async |run, _| {
            let book = async || {
                run.state.cancel();
                run.cancel.cancelled().await;
                Err::<(), _>(Failure::permanent("aborted"))
            };
            run.try_step("book", StepRetry::attempts(1), book).await?
        });
    let summary = worker.run(stop).await.unwrap();
    assert_eq!((summary.released, summary.dead), (1, 0));
    assert_eq!(jobs.workflow(id).steps().await.unwrap(), []);
}

/// Steps are read in pages of 1,000, so reading the whole history would add a call.
#[tokio::test(start_paused = true)]
async fn the_cost_of_a_failed_branch_does_not_depend_on_earlier_steps() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.job(&1).send().await.unwrap();
    let (sender, costs) = std::sync::mpsc::channel();
    let worker = store.worker("w", Arc::clone(&database));
    let worker = worker.handle(jobs.slots(1), async move |run, _| {
        for (chunk, earlier_steps) in [("first", 1), ("second", 1000)] {
            for n in 0..earlier_steps {
                run.step(&format!("before {chunk} {n}"), async || Ok(()))
                    .await?;
            }
            let before = run.state.calls();
            let payouts = (0..2).map(async |account| {
                let name = format!("{chunk} {account}");
                let pay = async || (account == 1).then_some(()).ok_or("closed".into());
                let paid = run.try_step(&name, StepRetry::attempts(1), pay).await;
                paid.map(drop)
            });
            run.all_of(1, payouts).await?;
            sender.send(run.state.calls() - before)?;
        }
        Ok(())
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
    let costs = Vec::from_iter(costs.try_iter());
    assert_eq!(costs, [costs[0]; 2]);
}

/// The database only answers late in the shutdown's last five seconds.
#[tokio::test(start_paused = true)]
async fn a_slow_shutdown_records_a_cut_off_step_before_it_releases_the_job() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    jobs.job(&1).send().await.unwrap();
    let version = |name: &'static str| {
        let worker = store.worker("w", ()).grace(Duration::ZERO);
        worker.handle(jobs.slots(1), async move |run, _| {
            let body = async || {
                assert_eq!(name, "charge");
                std::future::pending().await
            };
            run.step::<(), _>(name, body).await
        })
    };
    let (stop, running) = start(version("charge").abort_after(SECOND));
    sleep(SECOND).await;
    database.set_connectivity(Connectivity::Silent);
    stop.cancel();
    sleep(5 * SECOND).await;
    database.set_connectivity(Connectivity::Up);
    assert_eq!(running.await.unwrap().unwrap().released, 1);

    let drained = version("pay").drain_now().await.unwrap();
    let failures = format!("{:?}", drained.failures);
    assert!(failures.contains("instead of trying step"), "{failures}");
}
