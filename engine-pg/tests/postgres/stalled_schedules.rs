//! A statement or process that stalls must neither repeat ticks nor stop schedules from firing.

use std::time::Duration;

use alkstore::engine::{Schedules as _, Scope::InTx};
use alkstore::testing::Clock;
use alkstore::{ScheduleOpts, StopToken, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::support::{database, open, open_with, queue, within};

async fn register(store: &Store<Postgres>) -> i64 {
    let schedule = store.schedule("s", "@every 1s", "q", &1, ScheduleOpts::default());
    schedule.await.unwrap().next_at
}

/// Makes every update of the schedules sleep for two seconds. Sets the next tick to one interval
/// after such a sleep, as if a leader had kept firing meanwhile, and returns that tick.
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

/// Each transaction stands for a process that froze, or whose host died, after locking a schedule.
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

    // Reading the clock shares a statement with the scheduler, but must not limit this transaction.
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
