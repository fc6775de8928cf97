//! A batch that cannot grow starts without waiting for more jobs.

use alkstore::{Engine, HOUR, Policy, Store};

use super::sources::Calls;
use super::{Running, jobs, put};
use crate::Harness;

/// Starts a worker whose batches neither fill up nor time out during a test.
fn start_worker<E: Engine>(store: &Store<E>, name: &str, calls: &Calls) -> Running {
    let calls = calls.clone();
    let batches = jobs(store).batches(75).wait(HOUR);
    Running::start(
        store
            .worker(name, ())
            .handle(batches, async move |_, numbers| {
                calls.add(&numbers);
                Ok(())
            }),
    )
}

/// A batch starts as soon as it holds all the jobs that the queue's `limit` allows.
// Guarantees: H6
pub(super) async fn a_batch_starts_at_the_queue_limit<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue.set_policy(Policy::default().limit(10)).await.unwrap();
    put(&queue, 0..30).await;
    let calls = Calls::default();
    let running = start_worker(&store, "w", &calls);
    assert_eq!(
        calls.first(h, 3).await,
        [0..10, 10..20, 20..30].map(Vec::from_iter)
    );
    assert_eq!(running.stop(h).await.done, 30);
}

/// Batches also start at the queue's `limit` when other workers hold part of it.
// Guarantees: H6
pub(super) async fn a_batch_starts_at_a_limit_shared_with_other_workers<H: Harness>(h: &H) {
    let store = h.open().await;
    let other_store = h.open().await;
    let queue = jobs(&store);
    queue.set_policy(Policy::default().limit(10)).await.unwrap();
    put(&queue, 0..60).await;
    // With this job held, neither batch can reach the limit alone, however the workers race.
    let _held = queue.claim_one("busy").await.unwrap().unwrap();
    let calls = Calls::default();
    let first = start_worker(&store, "first", &calls);
    let second = start_worker(&other_store, "second", &calls);
    let batches = calls.first(h, 6).await;
    assert!(batches.iter().all(|batch| batch.len() <= 9), "{batches:?}");
    first.stop(h).await;
    second.stop(h).await;
}

/// A batch starts when all remaining jobs wait behind its own jobs under `group_limit`.
// Guarantees: H6
pub(super) async fn a_batch_starts_when_it_blocks_all_groups<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    let numbers = Vec::from_iter(0..12);
    queue
        .each(&numbers)
        .group_by(|n| (n % 3).to_string())
        .send()
        .await
        .unwrap();
    let calls = Calls::default();
    let running = start_worker(&store, "w", &calls);
    // The fourth batch blocks no job, so it may wait.
    let mut batches = calls.first(h, 3).await;
    batches.iter_mut().for_each(|batch| batch.sort_unstable());
    assert_eq!(batches[..3], [[0, 1, 2], [3, 4, 5], [6, 7, 8]]);
    running.stop(h).await;
}

/// A group with a backlog makes progress even if a larger backlog in another group hides it.
// Guarantees: H6
pub(super) async fn a_batch_starts_behind_the_backlog_of_another_group<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let policy = Policy::default().group_limit(1);
    queue.set_policy(policy).await.unwrap();
    queue.each(&[0; 150]).group("busy").send().await.unwrap();
    let _busy = queue.claim_one("another").await.unwrap().unwrap();
    queue.each(&[1, 2, 3]).group("ours").send().await.unwrap();
    h.advance(5);
    let calls = Calls::default();
    let running = start_worker(&store, "w", &calls);
    assert_eq!(calls.first(h, 2).await[..2], [[1], [2]]);
    running.stop(h).await;
}
