//! Workflows that an older release suspends before or during an upgrade.

use alkstore::WaitFilter;
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::staged_sessions::{begin, run};
use crate::support::{empty_database, open, poll_sql, queue};

#[tokio::test]
async fn an_upgrade_lists_earlier_and_concurrent_suspensions() {
    let database = empty_database();
    create_revision(&database, 22);
    // Job 2 has a completed step, job 3 suspends during the upgrade, and job 4 has been resumed.
    database.sql(
        "INSERT INTO alkstore.jobs (id, queue, attempts, max_attempts, visibility_timeout_s, backoff_base_s, payload,
            priority, run_at, created_at, worker_id, claim_expires_at) OVERRIDING SYSTEM VALUE
        SELECT generate_series(1, 4), 'flows', 1, 3, 300, 5, '0', 0, 10, 10, 'w', 1000;
        SELECT alkstore.save_step(20, 'flows', 2, 1, 1, 'first', 'step', '0', NULL, NULL, true);
        SELECT alkstore.save_step(30, 'flows', id, 1, 2, 'paid', 'signal', NULL, 1000, NULL, true) FROM generate_series(1, 4) AS id;
        SELECT alkstore.suspend_run(30, 'flows', id, 1, 2) FROM unnest(ARRAY[1, 2, 4]) AS id;
        UPDATE alkstore.jobs SET attempts = 1, worker_id = 'w', claim_expires_at = 1000 WHERE id = 4",
    );
    let mut worker = begin(&database.url(), "").await;
    let mut upgrade = begin(&database.url(), "").await;
    run(
        &mut upgrade,
        &PostgresOptions::new().migrations().unwrap()[22].sql,
    )
    .await;
    let suspend = "SELECT alkstore.suspend_run(40, 'flows', 3, 1, 2); COMMIT";
    tokio::join!(run(&mut worker, suspend), async {
        let blocked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
        poll_sql(&database, blocked, |count| count != "0").await;
        run(&mut upgrade, "COMMIT").await;
    });

    let store = open(&database).await;
    let page = queue(&store, "flows")
        .suspended(WaitFilter::default(), None, 10)
        .await
        .unwrap();
    let waits = store.waits(&page.jobs).await.unwrap().into_iter().flatten();
    let times = Vec::from_iter(waits.map(|wait| (wait.run_id, wait.suspended_at.unwrap())));
    assert_eq!(times, [(1, 10), (2, 20), (3, 40)]);
    assert_eq!(
        database.sql("SELECT count(*) FROM alkstore.suspensions"),
        "3"
    );
}
