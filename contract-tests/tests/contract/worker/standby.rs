//! Which idle workers pause between their claims.

use std::ops::Range;

use alkstore::engine::{AttemptCounts, Notify as _, Operate as _, Scope, Topic};
use alkstore::worker::Outcome;
use tokio::time::Instant;

use super::*;

const ALERTS: &str = "__alkstore_alert:work";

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

/// Simulates lost races by waking the workers six times while no job is ready. Takes about 90 ms.
/// Afterwards, every worker that is allowed to pause is in the middle of a pause.
async fn cause_empty_claims(store: &Store<Reference>) {
    // Workers pause only if they can rely on another active worker. The fake worker "az" fills that role until "a",
    // which sorts first, records activity.
    let queues = [("work", AttemptCounts::default())];
    store.engine().record_activity("az", &queues).await.unwrap();
    let jobs = queue(store, "work");
    for _ in 0..6 {
        sleep(Duration::from_millis(15)).await;
        let id = jobs.job(&0).delay(alkstore::DAY).send().await.unwrap();
        jobs.cancel(id).await.unwrap();
    }
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn an_alert_ends_the_current_pause_and_prevents_others_for_ten_seconds() {
    let store = process(&Database::on_tokio_time());
    let jobs = queue(&store, "work");
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("b", started);
    start(worker.handle(jobs.slots(1), async |job, _| Ok(job.state.send(())?)));
    let mut next_job_waits = async || {
        let sent_at = Instant::now();
        jobs.job(&1).send().await.unwrap();
        starts.recv().await.unwrap();
        !sent_at.elapsed().is_zero()
    };
    // A new worker doesn't pause during its first few seconds, so only the last ten jobs must wait.
    for number in 0..100 {
        cause_empty_claims(&store).await;
        assert!(next_job_waits().await || number < 90);
    }

    let mut alerted_at = Instant::now();
    // The second alert arrives after about five seconds, and the ten seconds then count from that alert.
    for number in 0..300 {
        cause_empty_claims(&store).await;
        if number == 0 || number == 55 {
            let alert = (store.engine()).send_notify(Scope::AutoCommit, ALERTS, b"null");
            alert.await.unwrap();
            alerted_at = Instant::now();
        }
        if next_job_waits().await {
            break;
        }
    }
    assert_eq!(alerted_at.elapsed().as_secs(), 10);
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

/// The percentage of jobs that each of four hosts would get if they were spread evenly.
const EVEN_SHARE: usize = 25;

/// Starts four hosts, and waits until the others leave all jobs to host "a". Then "a" starts to behave like `host`, and
/// 150 jobs are sent, with an extra delay of `gap` after each. Returns the percentage of first attempts that "a" gets.
///
/// On paused time, the worker that started first usually wins a race. Host "a" starts last, so it
/// normally gets a job only while the others pause. It can also win when all three other claims
/// happen to yield first (`Lanes::should_yield` in core).
async fn share_of_host_a(host: Host, gap: Duration) -> usize {
    /// A job that succeeds at once on every host.
    const WARM_UP: i64 = -1;
    /// A streak this long shows that the other hosts are pausing and "a" isn't.
    const LONG_STREAK: u32 = 40;
    const JOBS: u8 = 150;
    let database = Database::on_tokio_time();
    let store = process(&database);
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    for name in ["d", "c", "b", "a"] {
        let store = process(&database);
        let worker = store.worker(name, started.clone());
        let source = queue(&store, "work").slots(500);
        start(worker.handle(source, async move |job, number| {
            if job.attempts == 1 {
                job.state.send(name)?;
            }
            if number == WARM_UP {
                return Ok(Outcome::Done);
            }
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
    let mut goes_to_a = async |number| {
        cause_empty_claims(&store).await;
        queue(&store, "work").job(&number).send().await.unwrap();
        starts.recv().await == Some("a")
    };

    // The pauses are random, so the warm-up has no fixed length.
    let deadline = Instant::now() + 120 * SECOND;
    let mut streak = 0;
    while streak < LONG_STREAK {
        assert!(
            Instant::now() < deadline,
            "the other hosts keep taking jobs"
        );
        streak = if goes_to_a(WARM_UP).await {
            streak + 1
        } else {
            0
        };
    }

    let mut taken = 0;
    for number in 0..JOBS {
        taken += usize::from(goes_to_a(number.into()).await);
        sleep(gap).await;
    }
    100 * taken / usize::from(JOBS)
}

#[tokio::test(start_paused = true)]
async fn idle_workers_leave_quick_jobs_to_a_healthy_host() {
    let share = share_of_host_a(Host::Healthy, Duration::ZERO).await;
    assert!(share > 80, "{share}%");
}

#[tokio::test(start_paused = true)]
async fn jobs_do_not_pile_up_on_a_failing_host() {
    for host in [Host::Failing, Host::FailingPermanently, Host::Snoozing] {
        let share = share_of_host_a(host, Duration::ZERO).await;
        assert!(share < EVEN_SHARE, "{host:?}: {share}%");
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_do_not_pile_up_on_a_slow_host() {
    for host in [Host::Slow, Host::PartlySlow, Host::Hanging] {
        let share = share_of_host_a(host, Duration::ZERO).await;
        assert!(share < EVEN_SHARE, "{host:?}: {share}%");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_job_is_remembered_until_the_next_burst() {
    let share = share_of_host_a(Host::Slow, Duration::from_millis(400)).await;
    assert!(share < EVEN_SHARE, "{share}%");
}

#[tokio::test(start_paused = true)]
async fn a_hanging_job_causes_an_alert_after_100_ms() {
    let store = process(&Database::on_tokio_time());
    let mut alerts = store.engine().listen(Topic::channel(ALERTS)).await.unwrap();
    let jobs = queue(&store, "work");
    jobs.job(&1).send().await.unwrap();
    start(store.worker("a", ()).handle(jobs.slots(8), async |_, _| {
        sleep(alkstore::HOUR).await;
        Ok(Done)
    }));
    // Expect no alert after about 90 ms, and one by about 180 ms.
    cause_empty_claims(&store).await;
    assert!(alerts.try_recv().unwrap().is_none());
    cause_empty_claims(&store).await;
    assert!(alerts.try_recv().unwrap().is_some());
}

/// Sends a job during every claim, and returns whether the worker sent an alert.
async fn alerts_under_steady_load(handler_time: Duration) -> bool {
    let database = Database::on_tokio_time();
    let (store, host) = (process(&database), process(&database));
    let channel = Topic::channel(ALERTS);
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

/// Sends a job for each number, three seconds apart, and returns the numbers after which the worker sent an alert.
async fn alerting_jobs(store: &Store<Reference>, numbers: Range<i64>) -> Vec<i64> {
    let channel = Topic::channel(ALERTS);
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

#[tokio::test(start_paused = true)]
async fn one_failure_or_snooze_causes_an_alert() {
    let store = process(&Database::on_tokio_time());
    let source = queue(&store, "work").slots(8);
    start(
        store
            .worker("a", ())
            .handle(source, async |job, number| match (number, job.attempts) {
                (1, 1) => Err("the disk is full".into()),
                (3, _) => Err(Failure::permanent("no credentials")),
                (5, _) => Ok(Outcome::Snooze(alkstore::DAY)),
                _ => Ok(Outcome::Done),
            }),
    );
    assert_eq!(alerting_jobs(&store, 0..7).await, [1, 3, 5]);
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

/// A job needs a recheck once this long has passed since its claim was sent.
const STALE_AFTER: Duration = Duration::from_millis(500);

/// A read that the worker makes before it calls a handler.
#[derive(Debug, Clone, Copy)]
enum Check {
    StaleJob,
    StaleJobBeforeTransaction,
    StaleJobInTransaction,
    StaleBatch,
    CancelsAfterBatchWait,
}

const CHECKS: [Check; 5] = [
    Check::StaleJob,
    Check::StaleJobBeforeTransaction,
    Check::StaleJobInTransaction,
    Check::StaleBatch,
    Check::CancelsAfterBatchWait,
];

/// Freezes the database during a check of job 0, whose handler then takes `handler_time`. Then sends the quick jobs
/// 1 to 4, and returns those after which the worker still sent an alert.
async fn alerts_after_a_slow_check(check: Check, handler_time: Duration) -> Vec<i64> {
    let millis = Duration::from_millis;
    let database = Database::on_tokio_time();
    let (store, host) = (process(&database), process(&database));
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let work = move |number: i64| {
        started.send(number).unwrap();
        sleep(if number == 0 { handler_time } else { millis(0) })
    };
    let (worker, source) = (host.worker("a", work), queue(&host, "work"));
    let worker = match check {
        Check::StaleJob => worker.handle(source.slots(8), async |job, number| {
            (job.state)(number).await;
            Ok(())
        }),
        Check::StaleJobBeforeTransaction | Check::StaleJobInTransaction => {
            worker.handle_tx(source.slots(8), async |_, job, number| {
                (job.state)(number).await;
                Ok(())
            })
        }
        Check::StaleBatch | Check::CancelsAfterBatchWait => worker.handle(
            source.batches(2).wait(millis(50)),
            async |batch, numbers| {
                (batch.state)(numbers[0]).await;
                Ok(())
            },
        ),
    };
    queue(&store, "work").job(&0).send().await.unwrap();

    // The database has one writer, so an open transaction delays the worker's claim or its `BEGIN`.
    let block_writes = async |time| {
        let tx = store.begin_tx().await.unwrap();
        sleep(time).await;
        tx.commit().await.unwrap();
    };
    start(worker);
    match check {
        Check::StaleJob | Check::StaleJobBeforeTransaction | Check::StaleBatch => {
            block_writes(STALE_AFTER).await;
        }
        Check::StaleJobInTransaction => {
            // The job is still fresh when the claim returns. A second transaction, which is next in line after the claim,
            // then holds `BEGIN` until the job is stale and the freeze below begins. The freeze thus hits the recheck.
            let block_begin = async {
                sleep(millis(10)).await;
                let other = process(&database);
                let tx = other.begin_tx().await.unwrap();
                sleep(millis(8)).await;
                tx.commit().await.unwrap();
            };
            tokio::join!(block_writes(STALE_AFTER - millis(5)), block_begin);
        }
        Check::CancelsAfterBatchWait => sleep(millis(40)).await,
    }
    database.set_connectivity(Connectivity::Silent);
    sleep(millis(300)).await;
    assert!(starts.is_empty(), "{check:?} should be waiting");
    database.set_connectivity(Connectivity::Up);
    assert_eq!(starts.recv().await, Some(0));
    sleep(SECOND).await;
    alerting_jobs(&store, 1..5).await
}

/// Otherwise a brief database stall would make the worker alert the others for several more jobs.
#[tokio::test(start_paused = true)]
async fn a_slow_check_does_not_make_later_jobs_count_as_slow() {
    let mut alerting = Vec::new();
    for check in CHECKS {
        let alerts = alerts_after_a_slow_check(check, Duration::ZERO).await;
        alerting.extend((!alerts.is_empty()).then_some(check));
    }
    assert!(alerting.is_empty(), "{alerting:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_handler_still_counts_after_a_slow_check() {
    for check in CHECKS {
        let alerts = alerts_after_a_slow_check(check, Duration::from_millis(200)).await;
        assert_eq!(alerts, [1, 2], "{check:?}");
    }
}
