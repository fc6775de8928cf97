//! Tests of cron schedules' query cost and shifted rows.

use alkstore::engine::{Schedules as _, Scope};

use crate::support::{database, open, queue};

pub(super) const SHIFT: &str = "UPDATE alkstore.schedules
    SET masked_next_at = masked_next_at + (1::bigint << 62), planned_at = planned_at - (1::bigint << 62)";

/// 0.1.9 shifts such a schedule's times whenever it stores them.
#[tokio::test]
async fn shifted_times_are_read_but_never_written() {
    let database = database();
    let store = open(&database).await;
    let queue = queue(&store, "q").typed();
    queue.job(&1).cron("s", "0 22 L * *", "UTC").await.unwrap();
    let query = "SELECT masked_next_at FROM alkstore.schedules";
    let stored = || database.sql(query).parse::<i64>().unwrap();
    let next_at = stored();
    assert!(next_at < 1 << 40, "{next_at}");

    database.sql(SHIFT);
    let mut tx = store.begin_tx().await.unwrap();
    for (due_by, expected) in [(next_at - 1, vec![]), (next_at, vec![next_at])] {
        let scope = Scope::InTx(tx.connection());
        let due = store
            .engine()
            .lock_cron_schedules(scope, due_by, next_at, 9);
        let due = due.await.unwrap();
        assert_eq!(Vec::from_iter(due.iter().map(|one| one.next_at)), expected);
    }
    tx.rollback().await.unwrap();
    store.pause_schedule("s").await.unwrap();
    assert_eq!(stored(), next_at);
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
