//! Which idle workers pause between their claims.

use std::ops::Range;

use alkstore::engine::{AttemptCounts, Notify as _, Operate as _, Topic};
use alkstore::worker::Outcome;
use tokio::time::Instant;

use super::*;

/// Records activity for a worker that claims nothing, and whose name sorts first.
async fn record_other_worker(store: &Store<Reference>) {
    let queues = [("work", AttemptCounts::default())];
    store.engine().record_activity("a", &queues).await.unwrap();
}

/// Returns the longest wait of twenty jobs, each sent after delayed jobs have woken the worker in vain.
async fn longest_wait(policy: Policy, is_other_alive: bool) -> Duration {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    jobs.set_policy(policy).await.unwrap();
    record_other_worker(&store).await;
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("b", started);
    let (stop, run) = start(worker.handle(jobs.slots(1), async |job, _| Ok(job.state.send(())?)));
    let mut longest = Duration::ZERO;
    for _ in 0..20 {
        if is_other_alive {
            record_other_worker(&store).await;
        }
        for _ in 0..10 {
            sleep(Duration::from_millis(50)).await;
            jobs.job(&0).delay(alkstore::DAY).send().await.unwrap();
        }
        let sent_at = Instant::now();
        jobs.job(&1).send().await.unwrap();
        starts.recv().await.unwrap();
        longest = longest.max(sent_at.elapsed());
    }
    stop.cancel();
    run.await.unwrap().unwrap();
    longest
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_for_at_most_one_pause() {
    let wait = longest_wait(Policy::default(), true).await;
    assert!((20..300).contains(&wait.as_millis()), "{wait:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_worker_does_not_rely_on_its_previous_process() {
    assert_eq!(longest_wait(Policy::default(), false).await, Duration::ZERO);
}

/// A late start would lower the queue's throughput, because a rate doesn't catch up.
#[tokio::test(start_paused = true)]
async fn no_worker_pauses_under_a_rate() {
    let policy = Policy::default().rate(10, SECOND);
    assert_eq!(longest_wait(policy, true).await, Duration::ZERO);
}

#[derive(Debug, Clone, Copy)]
enum Host {
    Healthy,
    Failing,
    FailingPermanently,
    Snoozing,
    Slow,
    PartlySlow,
    Hanging,
}

/// Returns the percentage of attempts that go to the first of four hosts, after it has started to behave like `host`.
/// Nothing is sent for `gap` after each job.
///
/// On paused time, the worker that subscribed first wins every race. Host "a" starts last, so it only gets a job if all
/// the others are pausing. Delayed jobs make them lose the races that they would lose on a real server.
async fn share_of_first_host(host: Host, gap: Duration) -> usize {
    let database = Database::on_tokio_time();
    let store = process(&database);
    let jobs = queue(&store, "work");
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    for name in ["d", "c", "b", "a"] {
        let store = process(&database);
        let worker = store.worker(name, started.clone());
        let source = queue(&store, "work").slots(500);
        start(worker.handle(source, async move |job, number| {
            if number < 0 {
                return Ok(Outcome::Done);
            }
            job.state.send(name)?;
            match if name == "a" { host } else { Host::Healthy } {
                Host::PartlySlow if number % 3 == 0 => sleep(Duration::from_millis(90)).await,
                Host::Healthy | Host::PartlySlow => {}
                Host::Failing => return Err("the disk is full".into()),
                Host::FailingPermanently => return Err(Failure::permanent("no credentials")),
                Host::Snoozing => return Ok(Outcome::Snooze(alkstore::DAY)),
                Host::Slow => sleep(Duration::from_millis(60)).await,
                Host::Hanging => sleep(alkstore::HOUR).await,
            }
            Ok(Outcome::Done)
        }));
        sleep(Duration::from_millis(1)).await;
    }
    // The jobs with negative numbers succeed at once on every host.
    for number in -100..150 {
        // Until "a" has had a job, this record makes the others pause for it.
        let queues = [("work", AttemptCounts::default())];
        store.engine().record_activity("az", &queues).await.unwrap();
        for _ in 0..6 {
            sleep(Duration::from_millis(15)).await;
            let id = jobs.job(&0).delay(alkstore::DAY).send().await.unwrap();
            jobs.cancel(id).await.unwrap();
        }
        sleep(Duration::from_millis(1)).await;
        jobs.job(&number).send().await.unwrap();
        sleep(gap).await;
    }
    let attempts = Vec::from_iter(std::iter::from_fn(|| starts.try_recv().ok()));
    100 * attempts.iter().filter(|name| **name == "a").count() / attempts.len()
}

#[tokio::test(start_paused = true)]
async fn idle_workers_leave_quick_jobs_to_a_healthy_host() {
    let share = share_of_first_host(Host::Healthy, Duration::ZERO).await;
    assert!(share > 80, "{share}%");
}

#[tokio::test(start_paused = true)]
async fn jobs_do_not_pile_up_on_a_failing_host() {
    for host in [Host::Failing, Host::FailingPermanently, Host::Snoozing] {
        let share = share_of_first_host(host, Duration::ZERO).await;
        assert!(share <= 5, "{host:?}: {share}%");
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_do_not_pile_up_on_a_slow_host() {
    for host in [Host::Slow, Host::PartlySlow, Host::Hanging] {
        let share = share_of_first_host(host, Duration::ZERO).await;
        assert!(share <= 5, "{host:?}: {share}%");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_job_is_remembered_until_the_next_burst() {
    let share = share_of_first_host(Host::Slow, Duration::from_millis(400)).await;
    assert!(share <= 10, "{share}%");
}

/// Sends a job during every claim, and returns whether the worker sent an alert.
async fn alerts_under_steady_load(handler_time: Duration) -> bool {
    let database = Database::on_tokio_time();
    let (store, host) = (process(&database), process(&database));
    let channel = Topic::channel("__alkstore_alert:work");
    let mut alerts = store.engine().listen(channel).await.unwrap();
    let source = queue(&host, "work").slots(8);
    start(host.worker("a", ()).handle(source, async move |_, _| {
        sleep(handler_time).await;
        Ok(Done)
    }));
    let jobs = queue(&store, "work");
    for _ in 0..500 {
        // Claims wait for this transaction, because the database has one writer.
        let mut tx = store.begin_tx().await.unwrap();
        jobs.job(&0).send_tx(&mut tx).await.unwrap();
        sleep(Duration::from_millis(2)).await;
        tx.commit().await.unwrap();
        // Let the waiting claim through.
        tokio::task::yield_now().await;
    }
    alerts.try_recv().unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn back_to_back_claims_of_instant_jobs_cause_no_alert() {
    assert!(!alerts_under_steady_load(Duration::ZERO).await);
}

#[tokio::test(start_paused = true)]
async fn quick_jobs_that_keep_overlapping_cause_an_alert() {
    assert!(alerts_under_steady_load(Duration::from_millis(8)).await);
}

/// Sends these jobs three seconds apart, and returns those after which the worker sent an alert.
async fn alerting_jobs(store: &Store<Reference>, numbers: Range<i64>) -> Vec<i64> {
    let channel = Topic::channel("__alkstore_alert:work");
    let mut alerts = store.engine().listen(channel).await.unwrap();
    let jobs = queue(store, "work");
    let mut alerting_jobs = Vec::new();
    for number in numbers {
        jobs.job(&number).send().await.unwrap();
        // These wakes stand in for the jobs that other workers get.
        for _ in 0..30 {
            sleep(Duration::from_millis(100)).await;
            jobs.job(&0).delay(alkstore::DAY).send().await.unwrap();
        }
        if alerts.try_recv().unwrap().is_some() {
            alerting_jobs.push(number);
        }
    }
    alerting_jobs
}

/// In a large fleet each worker gets few jobs, so one long job could cause alerts for minutes.
#[tokio::test(start_paused = true)]
async fn alerts_stop_soon_after_one_long_job() {
    let store = process(&Database::on_tokio_time());
    let source = queue(&store, "work").slots(8);
    start(store.worker("a", ()).handle(source, async |_, number| {
        if number == 0 {
            sleep(SECOND).await;
        }
        Ok(Done)
    }));
    assert_eq!(alerting_jobs(&store, 0..10).await, [0, 1, 2]);
}

#[derive(Debug, Clone, Copy)]
enum Handler {
    Plain,
    InTransaction,
    Batch,
}

/// Delays both the claim and the recheck of a worker's first job, whose handler then takes `handler_time`.
/// Returns the later jobs that caused an alert.
async fn alerts_after_a_slow_start(handler: Handler, handler_time: Duration) -> Vec<i64> {
    const DELAY: Duration = Duration::from_millis(600);
    let database = Database::on_tokio_time();
    let (store, host) = (process(&database), process(&database));
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let work = move |number: i64| {
        started.send(number).unwrap();
        sleep(if number == 0 {
            handler_time
        } else {
            Duration::ZERO
        })
    };
    let (worker, source) = (host.worker("a", work), queue(&host, "work"));
    let worker = match handler {
        Handler::Plain => worker.handle(source.slots(8), async |job, number| {
            (job.state)(number).await;
            Ok(())
        }),
        Handler::InTransaction => worker.handle_tx(source.slots(8), async |_, job, number| {
            (job.state)(number).await;
            Ok(())
        }),
        Handler::Batch => worker.handle(source.batches(10), async |batch, numbers| {
            (batch.state)(numbers[0]).await;
            Ok(())
        }),
    };

    // The claim waits for this transaction, because the database has one writer.
    let mut tx = store.begin_tx().await.unwrap();
    let jobs = queue(&store, "work");
    jobs.job(&0).send_tx(&mut tx).await.unwrap();
    start(worker);
    sleep(DELAY).await;
    tx.commit().await.unwrap();
    database.set_connectivity(Connectivity::Silent);
    sleep(DELAY).await;
    assert!(starts.is_empty(), "the recheck must be waiting");
    database.set_connectivity(Connectivity::Up);
    assert_eq!(starts.recv().await, Some(0));
    sleep(SECOND).await;
    alerting_jobs(&store, 1..5).await
}

/// When a whole fleet starts at once, the database is slow for a moment. That says nothing about any one host.
#[tokio::test(start_paused = true)]
async fn waiting_for_a_recheck_does_not_make_a_job_slow() {
    for handler in [Handler::Plain, Handler::InTransaction, Handler::Batch] {
        let alerts = alerts_after_a_slow_start(handler, Duration::ZERO).await;
        assert!(alerts.is_empty(), "{handler:?}: {alerts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_handler_still_counts_after_a_recheck() {
    for handler in [Handler::Plain, Handler::InTransaction, Handler::Batch] {
        let alerts = alerts_after_a_slow_start(handler, Duration::from_millis(200)).await;
        assert!(!alerts.is_empty(), "{handler:?}");
    }
}
