//! Policies over several processes.

use alkstore::engine::{AttemptCounts, Operate as _};
use alkstore::testing::Clock;
use alkstore::{HOUR, Policy, QueueOpts};
use alkstore_contract_tests::{Harness as _, crash};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::harness::PostgresHarness;
use crate::support::{database, eventually, open, open_with, queue, soon};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_and_suspended_processes_keep_the_limit_and_the_rate() {
    let trigger = "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO claims SELECT new.queue, new.claimed_at, count(worker_id) FROM alkstore.jobs
            WHERE hashtextextended(queue, 0) = hashtextextended(new.queue, 0)
                AND claim_expires_at BETWEEN new.claimed_at AND new.claimed_at + 1000;
            RETURN NULL;
        END $$;
        CREATE TRIGGER note AFTER UPDATE ON alkstore.jobs
            FOR EACH ROW WHEN (new.attempts > old.attempts) EXECUTE FUNCTION note()";
    let harness = PostgresHarness::new().await;
    let start = || crash::process("queue::policy::limited_process", &harness.url());
    println!(
        "Postgres: {}",
        crash::limits::run(&harness, trigger, start).await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn limited_process() {
    crash::limits::work(crash::open::<Postgres>().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_callers_wait_without_a_connection() -> alkstore::Result<()> {
    let (database, hour) = (database(), std::time::Duration::from_secs(3600));
    let store = open_with(&database, alkstore_postgres::PostgresOptions::new().pool(1)).await;
    let work = queue(&store, "work");
    work.set_policy(Policy::default().keep_done(hour)).await?;
    let mut waits = Vec::new();
    for id in work.clone().typed().each(&[1; 1000]).send().await? {
        let work = work.clone();
        waits.push(tokio::spawn(async move { work.wait(id, hour).await }));
        store.ping().await?;
    }
    eventually(async || store.stats().await.unwrap().facts["connections_in_use"] == 0).await;
    // It has the only connection of the pool.
    let tx = store.begin_tx().await?;
    assert!(waits.iter().all(|wait| !wait.is_finished()));
    let sessions = database.sql("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'alkstore%'");
    assert!(
        sessions.parse::<u32>().unwrap() <= 3,
        "{sessions}: one of the pool, the reserved one and the listener"
    );
    tx.rollback().await?;

    let other = queue(&open(&database).await, "work");
    for waits in waits.chunks_mut(50) {
        other.ack_batch(&other.claim_batch("w", 50).await?).await?;
        for wait in waits {
            assert!(matches!(
                soon(wait).await.unwrap()?,
                alkstore::Waited::Done(_)
            ));
        }
    }
    Ok(())
}

/// Searching a backlog's groups is slow, so the sweep must stop early while claims can do the work.
#[tokio::test]
async fn a_sweep_leaves_a_backlog_of_groups_to_an_active_worker() {
    let (database, clock) = (database(), Clock::stopped());
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    let groups = || database.sql("SELECT count(DISTINCT group_key) FROM alkstore.group_checks");
    let work = store.queue("work", QueueOpts::default()).unwrap();
    let (work, numbers) = (work.typed::<i64>(), Vec::from_iter(1000..1301));
    let jobs = work.each(&numbers).group_by(i64::to_string);
    let ids = jobs.send().await.unwrap();
    assert!(work.cancel(ids[300]).await.unwrap());
    let activity = [("work", AttemptCounts::new(1, 0, 0))];
    (store.engine().record_activity("w", &activity).await).unwrap();

    work.sweep_expired().await.unwrap();
    assert_eq!(groups(), "301");
    clock.advance(HOUR);
    work.sweep_expired().await.unwrap();
    assert_eq!(groups(), "300");
}
