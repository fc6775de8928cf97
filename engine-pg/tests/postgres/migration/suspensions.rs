//! Workflows that an older release suspends before or during an upgrade.

use alkstore::{Migrate, Store, WaitFilter};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

use super::create_revision;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{Role, empty_database, eventually, open, poll_sql, queue};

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

const INDEXED: &str = "SELECT count(*) FROM alkstore.suspensions";
const CURSORS: &str = "SELECT count(*) FROM alkstore.suspension_backfill";

/// Migrates 500 suspended workflows without opening a store. Each batch covers 200 of them.
fn migrate_with_backlog(database: &Database<'_>) {
    database.sql(
        "INSERT INTO alkstore.jobs (id, run_id, has_begun, queue, released, max_attempts, visibility_timeout_s, backoff_base_s,
            payload, priority, run_at, created_at) OVERRIDING SYSTEM VALUE
        SELECT id, id, true, 'flows', 1, 3, 300, 5, '0', 0, 1e12, 10 FROM generate_series(1, 500) AS id;
        INSERT INTO alkstore.steps (run_id, number, name, kind, deadline, ended_at, suspended_by)
        SELECT id, n, 'paid', 'signal', 1e12, nullif(n, 10), CASE n WHEN 10 THEN 1 END FROM alkstore.jobs, generate_series(1, 10) AS n",
    );
    for migration in &PostgresOptions::new().migrations().unwrap()[22..] {
        database.sql(&migration.sql);
    }
    assert_eq!(database.sql(INDEXED), "200");
}

async fn open_checked(url: &str) {
    let options = PostgresOptions::new().migrate(Migrate::Check);
    Store::new(options.open(url).await.unwrap()).close().await;
}

#[tokio::test]
async fn the_backfill_resumes_without_missing_or_orphaning_workflows() {
    let database = empty_database();
    let url = database.url();
    create_revision(&database, 22);
    migrate_with_backlog(&database);

    // An open doesn't wait for another process's batch.
    let mut other = begin(&url, "").await;
    run(&mut other, "SELECT alkstore.backfill_suspensions()").await;
    open_checked(&url).await;
    run(&mut other, "ROLLBACK").await;
    assert_eq!(database.sql(INDEXED), "200");

    let mut old_snapshot = begin(&url, "ISOLATION LEVEL REPEATABLE READ").await;
    let lock = "BEGIN; SELECT FROM alkstore.jobs WHERE id = 300 FOR UPDATE; DELETE FROM alkstore.jobs WHERE id = 301";
    run(&mut other, lock).await;
    open_checked(&url).await;
    assert_eq!(database.sql(INDEXED), "498");
    run(&mut other, "COMMIT").await;
    let store = open(&database).await;
    assert_eq!(database.sql(INDEXED), "499");
    assert_eq!(database.sql(CURSORS), "0");

    // This transaction can't see the backfilled row, so a claim has to delete it.
    run(
        &mut old_snapshot,
        "DELETE FROM alkstore.jobs WHERE id = 302; COMMIT",
    )
    .await;
    eventually(async || {
        queue(&store, "flows").claim_one("w").await.unwrap();
        database.sql(INDEXED) == "498"
    })
    .await;
}

#[tokio::test]
async fn readers_skip_the_backfill_and_workers_need_no_right_to_enqueue() {
    let database = empty_database();
    create_revision(&database, 22);
    let reader = Role::new(&database);
    let worker = Role::with_documented_grants(&database);
    database.sql(&format!(
        "GRANT USAGE ON SCHEMA alkstore TO {reader}; GRANT SELECT ON ALL TABLES IN SCHEMA alkstore TO {reader};
        REVOKE INSERT ON alkstore.jobs FROM {worker}"
    ));
    migrate_with_backlog(&database);
    open_checked(&reader.url).await;
    assert_eq!(database.sql(INDEXED), "200");
    database.sql(&format!(
        "SET ROLE {worker}; SELECT alkstore.wake_run(20, 500, 500); RESET ROLE"
    ));
    open_checked(&worker.url).await;
    assert_eq!(database.sql(INDEXED), "500");
}

#[tokio::test]
async fn the_owner_gets_the_tables_that_a_superuser_adds() {
    let database = empty_database();
    let owner = Role::new(&database);
    database.sql(&format!("CREATE SCHEMA alkstore AUTHORIZATION {owner}"));
    let mut install = begin(&owner.url, "").await;
    for migration in &PostgresOptions::new().migrations().unwrap()[..22] {
        run(&mut install, &migration.sql).await;
    }
    run(&mut install, "COMMIT").await;
    migrate_with_backlog(&database);
    open_checked(&owner.url).await;
    assert_eq!(database.sql(INDEXED), "500");
    let owners = "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'alkstore'";
    assert_eq!(database.sql(owners), owner.to_string());
    database.sql("DROP SCHEMA alkstore CASCADE");
}
