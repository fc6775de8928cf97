//! Unique jobs that other statements than those of this release have ended.

use alkstore::engine::Queues as _;
use alkstore::testing::Clock;
use alkstore::{EnqueueOpts, EnqueueOutcome, OnConflict, Queue, QueueOpts, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use sqlx::Executor as _;

use crate::support::Files;

async fn enqueue(queue: &Queue<Sqlite>, key: &str, payload: &str) -> EnqueueOutcome {
    queue
        .clone()
        .typed()
        .job(&payload)
        .unique(key, OnConflict::RunAgain)
        .send()
        .await
        .expect("enqueued")
        .outcome
}

/// A process of an earlier release can end unique jobs. It knows nothing of their keys.
#[tokio::test]
async fn the_keys_of_jobs_that_an_earlier_release_ends_are_settled() {
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let pool = files.pool().await;
    for by_sweep in [true, false] {
        assert_eq!(enqueue(&queue, "k", "first").await, EnqueueOutcome::New);
        queue.claim_one("w").await.expect("claimed");
        assert_eq!(
            enqueue(&queue, "k", "second").await,
            EnqueueOutcome::WillRunAgain
        );
        let ack = "DELETE FROM __alkstore_jobs";
        pool.execute(ack).await.expect("acked");
        // Another queue must leave this queue's key alone, although it has one of the same name.
        let other = store.queue("other", QueueOpts::default()).expect("a queue");
        assert_eq!(enqueue(&other, "k", "x").await, EnqueueOutcome::New);
        let job = other.claim_one("w").await.expect("claimed").expect("a job");
        assert!(job.ack().await.expect("acked"));
        if by_sweep {
            queue.sweep_expired().await.expect("swept");
        } else {
            assert_eq!(enqueue(&queue, "other", "x").await, EnqueueOutcome::New);
        }
        let next = queue.claim_one("w").await.expect("claimed").expect("a job");
        assert_eq!(next.payload_as::<String>().expect("a text"), "second");
        assert!(next.ack().await.expect("acked"));
        while let Some(job) = queue.claim_one("w").await.expect("claimed") {
            job.ack().await.expect("acked");
        }
    }
    let left = "SELECT (SELECT count(*) FROM __alkstore_unique_keys)
         + (SELECT count(*) FROM __alkstore_next_runs) + (SELECT count(*) FROM __alkstore_ended_keys)";
    let left: i64 = sqlx::query_scalar(left)
        .fetch_one(&pool)
        .await
        .expect("a count");
    assert_eq!(left, 0);
}

/// One statement that ends many jobs starts the next run of each, with ids that no job had.
#[tokio::test]
async fn the_next_runs_of_many_jobs_start_in_one_commit() {
    const JOBS: usize = 120;
    let (files, clock) = (Files::new(), Clock::stopped());
    let store = files.open_with(SqliteOptions::new().clock(&clock)).await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let (typed, numbers) = (queue.clone().typed(), Vec::from_iter(0..JOBS));
    let jobs = || {
        typed
            .each(&numbers)
            .unique_by(usize::to_string, OnConflict::RunAgain)
    };
    let expiring = EnqueueOpts::default().expires(std::time::Duration::from_secs(1));
    let first = jobs().__exact(expiring).send();
    let first = first.await.expect("enqueued");
    let claims = queue.claim_batch("w", 1000).await.expect("claimed");
    assert_eq!(claims.len(), JOBS);
    jobs().send().await.expect("enqueued");
    clock.advance(alkstore::SECOND);
    let mut ended = 0;
    while ended < JOBS as u64 {
        let step = store.engine().sweep_jobs("q").await.expect("swept");
        ended += step.swept.expired;
    }
    let runs = queue.claim_batch("w", 1000).await.expect("claimed");
    assert_eq!(runs.len(), JOBS);
    let last = first.iter().map(|job| job.id).max();
    assert!(runs.iter().all(|job| Some(job.id) > last));
    assert_eq!(queue.ack_batch(&runs).await.expect("acked"), JOBS);
    assert_eq!(queue.ack_batch(&claims).await.expect("acked"), 0);
    assert_eq!(enqueue(&queue, "0", "free").await, EnqueueOutcome::New);
}

/// The commit itself wakes the queue. In memory the watch for other commits takes longer.
#[tokio::test]
async fn an_ack_in_a_transaction_wakes_for_the_next_run_at_its_commit() {
    let store = Store::<Sqlite>::open(":memory:").await.expect("it opens");
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    enqueue(&queue, "k", "first").await;
    let claim = queue.claim_one("w").await.expect("claimed").expect("a job");
    enqueue(&queue, "k", "second").await;
    let mut wakes = queue.listen().await.expect("a receiver");
    let mut tx = store.begin_tx().await.expect("a transaction");
    assert!(tx.ack_tx(&claim).await.expect("acked"));
    assert!(wakes.try_recv().expect("open").is_none());
    tx.commit().await.expect("committed");
    assert!(wakes.try_recv().expect("open").is_some());
    assert!(queue.claim_one("w").await.expect("claimed").is_some());
}
