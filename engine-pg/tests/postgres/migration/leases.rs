//! An upgrade must not block heartbeats for so long that leases expire.
//!
//! This release can't run on an old schema, so SQL stands in for the previous release's workers.

use std::time::Duration;

use alkstore::{QueueOpts, SECOND};
use tokio::time::sleep;

use super::create_revision;
use crate::stream::staged_sessions::{begin, run};
use crate::support::{assert_works, empty_database, open, poll_sql};
use crate::tx::setups::{Setup, in_each_setup};

const NOW: &str = "floor(date_part('epoch', clock_timestamp()))";

/// Some reader always blocks the migration, whose second try would wait for two seconds.
#[rstest::rstest]
#[case::job(22, "jobs", "claim_expires_at", "SELECT alkstore.enqueue('other', 1)")]
#[case::lock(
    6,
    "locks",
    "expires_at",
    "INSERT INTO alkstore.locks (name, owner) VALUES ('held', 'old')"
)]
#[tokio::test]
async fn an_upgrade_lets_a_two_second_lease_be_renewed(
    #[case] revision: usize,
    #[case] table: &str,
    #[case] deadline: &str,
    #[case] insert: &str,
) {
    let database = empty_database();
    create_revision(&database, revision);
    database.sql(insert);
    let url = database.url();
    let read = format!("SELECT FROM alkstore.{table}");
    // A heartbeat is sent after a quarter of the lease at the earliest, and has the rest to succeed.
    let heartbeat = format!(
        "SET LOCAL lock_timeout = '1500ms';
         UPDATE alkstore.{table} SET {deadline} = {NOW} + 2; COMMIT AND CHAIN"
    );
    let mut worker = begin(&url, "").await;
    let mut first = begin(&url, "").await;
    let mut second = begin(&url, "").await;
    run(&mut first, &read).await;
    run(&mut worker, &heartbeat).await;

    let (store, ()) = tokio::join!(open(&database), async {
        let polling = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%DISTINCT virtualtransaction%'";
        poll_sql(&database, polling, |count| count != "0").await;
        run(&mut second, &read).await;
        run(&mut worker, &heartbeat).await;
        run(&mut first, "COMMIT").await;
        for _ in 0..20 {
            run(&mut worker, &heartbeat).await;
            sleep(Duration::from_millis(50)).await;
        }
        run(&mut second, "COMMIT").await;
    });
    run(&mut worker, "COMMIT").await;
    assert_works(&store).await;
}

// Postgres takes a statement's table locks when it binds it, and sets `statement_timestamp()` again
// when it executes it. The claim relies on that.
in_each_setup!(a_claim_that_waits_for_a_migration_gets_its_whole_lease);
async fn a_claim_that_waits_for_a_migration_gets_its_whole_lease(setup: &Setup) {
    let opts = QueueOpts::default().lease(30 * SECOND);
    let queue = setup.store.queue("work", opts).unwrap().typed::<()>();
    queue.each(&[(); 4]).send().await.unwrap();
    // Full claims select the regular statement, and prepare it.
    for _ in 0..3 {
        queue.claim_one("w").await.unwrap().unwrap();
    }
    let mut migration = begin(&setup.database.url(), "").await;
    run(&mut migration, "LOCK TABLE alkstore.jobs").await;

    let (claimed, unlocked_at) = tokio::join!(queue.claim_one("w"), async {
        sleep(Duration::from_millis(1500)).await;
        let now: i64 = setup
            .database
            .sql(&format!("SELECT {NOW}"))
            .parse()
            .unwrap();
        run(&mut migration, "COMMIT").await;
        now
    });
    let job = claimed.unwrap().unwrap();
    assert!(job.claim_expires_at >= Some(unlocked_at + 30));
}
