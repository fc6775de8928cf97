//! A statement that stalls must not mistake a recently advanced tick for a clock that was set back.
//! Rewinding the schedule would fire ticks again.

use alkstore::engine::Schedules as _;
use alkstore::{ScheduleOpts, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::Postgres;

use crate::support::{database, open};

async fn register(store: &Store<Postgres>) -> i64 {
    let schedule = store.schedule("s", "@every 1s", "q", &1, ScheduleOpts::default());
    schedule.await.unwrap().next_at
}

/// Stalls later writes for two seconds. Stores and returns the tick that a leader would have
/// reached by then.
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
