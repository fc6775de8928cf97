//! Policies over several processes, and beside plain SQL.

use alkstore::engine::{AttemptCounts, Operate as _};
use alkstore::testing::Clock;
use alkstore::{HOUR, QueueOpts};
use alkstore_contract_tests::{Harness as _, crash};
use alkstore_sqlite::{Sqlite, SqliteOptions};

use crate::harness::SqliteHarness;
use crate::support::Files;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_and_suspended_processes_keep_the_limit_and_the_rate() {
    let trigger = "CREATE TRIGGER note AFTER UPDATE ON __alkstore_jobs WHEN new.attempts > old.attempts BEGIN
            INSERT INTO claims SELECT new.queue, new.claimed_at, count(worker_id) FROM __alkstore_jobs
            WHERE queue = new.queue AND claim_expires_at BETWEEN new.claimed_at AND new.claimed_at + 1000;
        END";
    let harness = SqliteHarness::new().await;
    let start = || crash::process("policy::limited_process", &harness.database());
    println!(
        "Sqlite: {}",
        crash::limits::run(&harness, trigger, start).await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by another test of this module, in a process of its own"]
async fn limited_process() {
    crash::limits::work(crash::open::<Sqlite>().await).await;
}

#[tokio::test]
async fn checks_of_a_job_that_is_put_off_go_with_it() -> alkstore::Result<()> {
    let files = crate::support::Files::new();
    let (work, pool) = (
        files.open().await.queue("work", QueueOpts::default())?,
        files.pool().await,
    );
    let mut id = 0;
    for n in 0..20 {
        id = work
            .clone()
            .typed()
            .job(&n)
            .unique("k", alkstore::OnConflict::Replace)
            .group("a")
            .delay(std::time::Duration::from_secs(1000 + n))
            .send()
            .await?
            .id;
    }
    for expected in [1, 0] {
        assert!(work.claim_one("w").await?.is_none());
        let checks = sqlx::query_scalar("SELECT count(*) FROM __alkstore_group_checks");
        assert_eq!(checks.fetch_one(&pool).await.ok(), Some(expected));
        work.cancel(id).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_fan_in_follows_members_that_were_deleted_with_plain_sql() -> alkstore::Result<()> {
    let harness = SqliteHarness::new().await;
    let store = harness.open().await;
    let queue = store.queue("work", QueueOpts::default())?.typed();
    let sent = queue.each(&[1, 2]).then(queue.job(&0)).send().await?;
    queue.claim_one("w").await?;
    let earlier = rusqlite::Connection::open(harness.database()).unwrap();
    earlier
        .execute("DELETE FROM __alkstore_jobs WHERE id > ?1", [sent.id])
        .unwrap();
    assert_eq!(queue.claim_one("w").await?.map(|job| job.id), Some(sent.id));
    let counts = store.fan_in(sent.id).await?.unwrap();
    assert_eq!((counts.done, counts.cancelled), (1, 1));
    Ok(())
}

/// Searching a backlog's groups is slow, so the sweep must stop early while claims can do the work.
#[tokio::test]
async fn a_sweep_leaves_a_backlog_of_groups_to_an_active_worker() {
    let (files, clock) = (Files::new(), Clock::stopped());
    let options = SqliteOptions::new().clock(&clock);
    let (store, pool) = (files.open_with(options).await, files.pool().await);
    let groups = async || {
        let count = "SELECT count(DISTINCT group_key) FROM __alkstore_group_checks";
        let count = sqlx::query_scalar::<_, i64>(count).fetch_one(&pool);
        count.await.unwrap()
    };
    let work = store.queue("work", QueueOpts::default()).unwrap();
    let (work, numbers) = (work.typed::<i64>(), Vec::from_iter(1000..1301));
    let jobs = work.each(&numbers).group_by(i64::to_string);
    let ids = jobs.send().await.unwrap();
    assert!(work.cancel(ids[300]).await.unwrap());
    let activity = [("work", AttemptCounts::new(1, 0, 0))];
    (store.engine().record_activity("w", &activity).await).unwrap();

    work.sweep_expired().await.unwrap();
    assert_eq!(groups().await, 301);
    clock.advance(HOUR);
    work.sweep_expired().await.unwrap();
    assert_eq!(groups().await, 300);
}
