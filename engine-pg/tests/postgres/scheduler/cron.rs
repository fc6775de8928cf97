//! Tests of cron warnings, query cost and compatibility with older releases.

use alkstore::engine::{Schedules as _, Scope};

use crate::logs::Logs;
use crate::support::{database, open, queue};

#[tokio::test]
async fn a_runner_of_2176618_finds_only_the_specs_that_it_reads() {
    let database = database();
    let store = open(&database).await;
    let queue = queue(&store, "q").typed();
    for spec in ["0 17 */1 * sat-sun", "0 22 L * *", "0/5 22-2 * * ?"] {
        let added = queue.job(&1).cron(spec, spec, "UTC");
        added.await.unwrap();
        store.pause_schedule(spec).await.unwrap();
        store.resume_schedule(spec).await.unwrap();
    }
    // Its condition, with a clock in the year 9999, and with one that was set back to 1970.
    let due = "SELECT spec FROM alkstore.schedules
         WHERE zone IS NOT NULL AND NOT is_paused AND (masked_next_at <= 253402300799 OR planned_at > 0)";
    assert_eq!(database.sql(due), "0 17 */1 * sat-sun");
}

#[tokio::test]
async fn a_starred_step_beside_a_second_field_of_days_is_logged() {
    let (database, log) = (database(), Logs::warnings());
    let store = open(&database).await;
    let queue = queue(&store, "q").typed();
    for (spec, warnings) in [
        ("0 0 */2 * *", 0),
        ("0 0 */1 * mon", 0),
        ("0 0 1-31/2 * mon", 0),
        ("0 0 */2 * mon", 1),
        ("0 0 1-7 * */7", 2),
    ] {
        let added = queue.job(&1).cron("s", spec, "UTC");
        added.await.unwrap();
        assert_eq!(
            log.count("either day of month or day of week"),
            warnings,
            "{spec}"
        );
    }
}

#[tokio::test]
async fn reading_the_clock_does_not_scan_the_cron_schedules() {
    let database = database();
    let store = open(&database).await;
    let queue = queue(&store, "q").typed();
    queue.job(&1).cron("s", "@hourly", "UTC").await.unwrap();
    database.sql(
        "INSERT INTO alkstore.schedules
         SELECT copy.* FROM alkstore.schedules, generate_series(1, 5000) AS n,
             jsonb_populate_record(schedules, jsonb_build_object('name', n)) AS copy;
         ANALYZE alkstore.schedules",
    );
    let mut tx = store.begin_tx().await.unwrap();
    let now = store.engine().read_clock(Scope::InTx(tx.connection()));
    now.await.unwrap();
    let rows_read = sqlx::query_scalar(
        "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'schedules'",
    );
    let rows_read: i64 = rows_read.fetch_one(tx.connection()).await.unwrap();
    assert!(rows_read < 20, "{rows_read} rows");
}
