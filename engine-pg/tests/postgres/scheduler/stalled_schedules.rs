//! A statement or process that stalls must neither repeat ticks nor stop schedules from firing.

use std::time::Duration;

use alkstore::engine::{Schedules as _, Scope::InTx};
use alkstore::testing::Clock;
use alkstore::{ScheduleOpts, StopToken, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::Executor as _;

use crate::logs::Logs;
use crate::support::{database, eventually, open, open_with, poll_sql, queue, within};

async fn register(store: &Store<Postgres>) -> i64 {
    let schedule = store.schedule("s", "@every 1s", "q", &1, ScheduleOpts::default());
    schedule.await.unwrap().next_at
}

/// Makes every update of the schedules sleep for two seconds. Also moves the next tick to three
/// seconds from now, and returns it. It looks too far away only by a time read before the sleep.
fn stall_writes(database: &Database<'_>) -> i64 {
    let next_at = database.sql(
        "UPDATE alkstore.schedules SET next_at = floor(extract(epoch FROM now())) + 3 RETURNING next_at;
         CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN PERFORM pg_sleep(2); RETURN NULL; END $$;
         CREATE TRIGGER stall BEFORE UPDATE ON alkstore.schedules EXECUTE FUNCTION stall()",
    );
    next_at.parse().unwrap()
}

#[tokio::test]
async fn a_stalled_registration_keeps_the_next_tick() {
    let database = database();
    let store = open(&database).await;
    register(&store).await;
    let next_at = stall_writes(&database);
    assert_eq!(register(&store).await, next_at);
}

#[tokio::test]
async fn a_stalled_clock_check_keeps_the_next_tick() {
    let database = database();
    let store = open(&database).await;
    register(&store).await;
    let next_at = stall_writes(&database);
    store.engine().reset_boundaries().await.unwrap();
    assert_eq!(store.schedules("", 1).await.unwrap()[0].next_at, next_at);
}

/// A runner stalls for five hours while another one fires. It must not fire those ticks again.
#[tokio::test]
async fn a_stalled_runner_keeps_the_next_cron_tick() {
    let database = database();
    let clock = Clock::stopped();
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let queue = queue(&store, "q").typed();
    let hour = Duration::from_secs(3600);
    queue.job(&1).cron("s", "@hourly", "UTC").await.unwrap();
    clock.advance(hour);
    let mut tx = store.begin_tx().await.unwrap();
    let advance = "LOCK alkstore.schedules IN EXCLUSIVE MODE; UPDATE alkstore.schedules
         SET masked_next_at = masked_next_at + 6 * 3600, planned_at = planned_at + 6 * 3600";
    tx.connection().execute(advance).await.unwrap();
    let other_runner = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity
             WHERE datname = current_database() AND wait_event_type = 'Lock'";
        poll_sql(&database, waiting, |count| count == "1").await;
        clock.advance(5 * hour);
        tx.commit().await.unwrap();
    };
    let worker = store.worker("w", ()).schedules();
    tokio::join!(worker.drain_now(), other_runner).0.unwrap();
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "0");
}

#[tokio::test]
async fn locked_schedules_do_not_delay_the_others() {
    let database = database();
    let log = Logs::warnings();
    let clock = Clock::stopped();
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let queue = queue(&store, "q").typed();
    let hour = Duration::from_secs(3600);
    // More than one batch of each kind: intervals, plain cron, and cron that is stored shifted.
    for n in 10..30 {
        let name = |kind| format!("{n} {kind}");
        queue.job(&1).every(&name("interval"), hour).await.unwrap();
        for spec in ["@hourly", "0 0/1 * * ?"] {
            queue.job(&1).cron(&name(spec), spec, "UTC").await.unwrap();
        }
    }
    database.sql(&format!("{} WHERE spec LIKE '%?'", super::cron::SHIFT));
    clock.advance(2 * hour);
    let mut tx = store.begin_tx().await.unwrap();
    let lock = "SELECT FROM alkstore.schedules WHERE name < '29' FOR UPDATE";
    tx.connection().execute(lock).await.unwrap();
    let jobs = "SELECT count(*) FROM alkstore.jobs";
    let observe = async {
        poll_sql(&database, jobs, |count| count == "3").await;
        tokio::time::sleep(Duration::from_secs(14)).await;
        eventually(async || log.count("another transaction has locked it") > 0).await;
        tx.rollback().await.unwrap();
        poll_sql(&database, jobs, |count| count == "60").await;
    };
    tokio::select! {
        ended = store.run_schedules(StopToken::new()) => panic!("the leader stopped: {ended:?}"),
        () = observe => {}
    }
}

#[tokio::test]
async fn locking_a_schedule_keeps_a_stricter_idle_timeout() {
    let database = database();
    let store = open(&database).await;
    register(&store).await;
    for (configured, expected) in [
        ("0", "15s"),
        ("14500ms", "14500ms"),
        ("5min", "15s"),
        ("24d", "15s"),
    ] {
        let mut tx = store.begin_tx().await.unwrap();
        let set = sqlx::query("SELECT set_config('idle_in_transaction_session_timeout', $1, true)");
        set.bind(configured).execute(tx.connection()).await.unwrap();
        let locked = store.engine().lock_schedule(InTx(tx.connection()), "s");
        locked.await.unwrap();
        let show = sqlx::query_scalar::<_, String>("SHOW idle_in_transaction_session_timeout");
        assert_eq!(show.fetch_one(tx.connection()).await.unwrap(), expected);
    }
}

/// Three transactions lock a schedule each and go idle, as if their processes had frozen.
#[tokio::test]
async fn a_frozen_process_does_not_block_schedules_for_good() {
    let database = database();
    let clock = Clock::stopped();
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let queue = queue(&store, "q").typed();
    let hour = Duration::from_secs(3600);
    let engine = store.engine();
    queue.job(&1).every("interval", hour).await.unwrap();
    queue.job(&2).cron("cron", "@hourly", "UTC").await.unwrap();
    queue.job(&3).every("edited", 2 * hour).await.unwrap();
    clock.advance(hour + Duration::from_secs(1));

    // A transaction that only reads the clock must not get the idle timeout.
    let mut application = store.begin_tx().await.unwrap();
    let now = engine.read_clock(InTx(application.connection()));
    let now = now.await.unwrap();

    let mut firing_intervals = store.begin_tx().await.unwrap();
    let due = engine.lock_due_intervals(InTx(firing_intervals.connection()), 1);
    assert_eq!(due.await.unwrap().1.len(), 1);
    let mut firing_cron = store.begin_tx().await.unwrap();
    let due = engine.lock_cron_schedules(InTx(firing_cron.connection()), now, now, 1);
    assert_eq!(due.await.unwrap().len(), 1);
    let mut editing = store.begin_tx().await.unwrap();
    let edited = engine.lock_schedule(InTx(editing.connection()), "edited");
    assert!(edited.await.unwrap().is_some());

    clock.advance(hour);
    store.worker("w", ()).schedules().drain_now().await.unwrap();
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "3");
    for frozen in [firing_intervals, firing_cron, editing] {
        assert!(frozen.commit().await.unwrap_err().is_transient());
    }
    application.commit().await.unwrap();
}

/// The leader's first failure comes after its lease has expired, as when it resumes from a freeze
/// and finds that the server has ended its session.
#[tokio::test]
async fn a_leader_carries_on_after_losing_a_stalled_transaction() {
    let database = database();
    let store = open(&database).await;
    register(&store).await;
    database.sql(
        "CREATE SEQUENCE calls;
         CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('calls') = 1 THEN
                 PERFORM pg_sleep(16), pg_terminate_backend(pg_backend_pid());
             END IF;
             RETURN NULL;
         END $$;
         CREATE TRIGGER stall BEFORE INSERT ON alkstore.jobs EXECUTE FUNCTION stall()",
    );
    let fired = async {
        while database.sql("SELECT count(*) FROM alkstore.jobs") == "0" {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        ended = store.run_schedules(StopToken::new()) => panic!("the leader stopped: {ended:?}"),
        () = within(Duration::from_secs(60), fired) => {}
    }
}
