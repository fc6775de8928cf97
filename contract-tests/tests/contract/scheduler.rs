//! The scheduler's loop on a paused clock. An outage of minutes takes no time, and a late timer is
//! the fault of the scheduler.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these are tests"
)]

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, QueueOpts, Result, ScheduleOpts, StopToken, Store};
use alkstore_contract_tests::reference::{Connectivity, Database, Reference};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

use crate::logs::Logs;

const AWAY: Connectivity = Connectivity::Failing { transient: true };
const BROKEN: Connectivity = Connectivity::Failing { transient: false };

fn process(database: &Arc<Database>) -> Store<Reference> {
    Store::new(Reference::new(Arc::clone(database)))
}

fn run(store: &Store<Reference>) -> (StopToken, JoinHandle<Result<()>>) {
    let (store, stop) = (store.clone(), StopToken::new());
    let token = stop.clone();
    (
        stop,
        tokio::spawn(async move { store.run_schedules(token).await }),
    )
}

async fn schedule(store: &Store<Reference>, spec: &str) {
    let opts = ScheduleOpts::default();
    store
        .schedule("tick", spec, "tick", &1, opts)
        .await
        .unwrap();
}

async fn claim(store: &Store<Reference>) -> Option<alkstore::Job> {
    let queue = store.queue("tick", QueueOpts::default()).unwrap();
    let job = queue.claim_one("w").await.unwrap()?;
    let claimed = job.job().clone();
    assert!(job.ack().await.unwrap());
    Some(claimed)
}

/// Each boundary fires on time, also of a schedule that another process registers while the leader
/// sleeps, and needs only a few calls.
#[tokio::test(start_paused = true)]
async fn a_boundary_fires_by_a_timer() {
    let database = Database::on_tokio_time();
    let (store, other) = (process(&database), process(&database));
    let (stop, runner) = run(&store);
    sleep(Duration::from_millis(7_310)).await;
    let queue = other.queue("tick", QueueOpts::default()).unwrap();
    let mut wakes = queue.listen().await.unwrap();
    schedule(&other, "@every 1s").await;
    let calls = database.calls();
    for _ in 0..100 {
        wakes.recv().await.unwrap();
        let time = database.time();
        let late = Duration::from_nanos(time.subsec_nanos().into());
        assert!(late <= Duration::from_millis(3), "{late:?} late");
        let job = claim(&other).await.unwrap();
        let second = i64::try_from(time.as_secs()).unwrap();
        assert_eq!((job.created_at, job.run_at), (second, second));
        assert_eq!(claim(&other).await, None);
    }
    // Three of each hundred calls are made by this test.
    let calls = database.calls() - calls;
    assert!(calls < 1_200, "{calls} calls for 100 boundaries");
    stop.cancel();
    runner.await.unwrap().unwrap();
}

/// An idle leader makes three calls for each renewal of its lease.
#[tokio::test(start_paused = true)]
async fn an_idle_leader_makes_few_calls() {
    let database = Database::on_tokio_time();
    let store = process(&database);
    schedule(&store, "@every 1h").await;
    let (stop, runner) = run(&store);
    sleep(Duration::from_secs(60)).await;
    let before = database.calls();
    sleep(Duration::from_secs(600)).await;
    let calls = database.calls() - before;
    assert!((300..=400).contains(&calls), "{calls} calls in ten minutes");
    stop.cancel();
    runner.await.unwrap().unwrap();
}

/// A runner survives an outage that is shorter than its lease, and logs a few warnings.
#[tokio::test(start_paused = true)]
async fn a_leader_outlives_an_outage_that_is_shorter_than_its_lease() {
    let log = Logs::all();
    for connectivity in [AWAY, BROKEN] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        schedule(&store, "@every 1s").await;
        let (stop, runner) = run(&store);
        sleep(Duration::from_secs(20)).await;
        while claim(&store).await.is_some() {}
        log.clear();
        database.set_connectivity(connectivity);
        let calls = database.calls();
        sleep(Duration::from_millis(9_500)).await;
        let calls = database.calls() - calls;
        assert!(calls <= 8, "{calls} attempts");
        database.set_connectivity(Connectivity::Up);
        sleep(Duration::from_secs(5)).await;
        let mut fired = 0;
        while claim(&store).await.is_some() {
            fired += 1;
        }
        assert!((13..=15).contains(&fired), "{fired} boundaries");
        let warnings = log.count_at(Level::WARN);
        assert!((1..=5).contains(&warnings), "{warnings} warnings");
        stop.cancel();
        runner.await.unwrap().unwrap();
    }
}

/// A longer outage ends the leader together with its lease, and the error has the cause.
#[tokio::test(start_paused = true)]
async fn a_leader_gives_up_with_its_lease_and_says_why() {
    let log = Logs::all();
    for (connectivity, cause) in [
        (AWAY, "the database is away"),
        (BROKEN, "the database is broken"),
    ] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        schedule(&store, "@every 1s").await;
        let (_stop, runner) = run(&store);
        sleep(Duration::from_secs(20)).await;
        log.clear();
        database.set_connectivity(connectivity);
        let begun = Instant::now();
        let error = runner.await.unwrap().unwrap_err();
        let lasted = begun.elapsed().as_secs();
        assert!((9..=15).contains(&lasted), "{lasted} seconds");
        assert!(matches!(error, Error::Database(_)), "{error:?}");
        assert_eq!(error.is_transient(), connectivity == AWAY);
        assert!(format!("{error:#}").contains(cause), "{error:#}");
        let warnings = log.count_at(Level::WARN);
        assert!((1..=5).contains(&warnings), "{warnings} warnings");
    }
}

/// A standby waits for an unreachable database, however long the outage is.
#[tokio::test(start_paused = true)]
async fn a_stand_by_outlives_any_outage() {
    let log = Logs::all();
    let database = Database::on_tokio_time();
    let store = process(&database);
    schedule(&store, "@every 1s").await;
    database.set_connectivity(AWAY);
    let (stop, runner) = run(&store);
    sleep(Duration::from_secs(3600)).await;
    let warnings = log.count_at(Level::WARN);
    assert!((1..=12).contains(&warnings), "{warnings} warnings");
    database.set_connectivity(Connectivity::Up);
    sleep(Duration::from_secs(6)).await;
    assert!(claim(&store).await.is_some());
    stop.cancel();
    runner.await.unwrap().unwrap();
}

/// A runner can be stopped while the database does not answer.
#[tokio::test(start_paused = true)]
async fn a_runner_ends_though_the_database_is_silent() {
    for led_for in [0, 20] {
        let database = Database::on_tokio_time();
        let store = process(&database);
        schedule(&store, "@every 1s").await;
        let (stop, runner) = run(&store);
        if led_for > 0 {
            sleep(Duration::from_secs(led_for)).await;
        }
        database.set_connectivity(Connectivity::Silent);
        sleep(Duration::from_secs(8)).await;
        assert!(!runner.is_finished());
        stop.cancel();
        let ended = timeout(Duration::from_secs(3), runner).await;
        ended.expect("it ends").unwrap().unwrap();
    }
}
