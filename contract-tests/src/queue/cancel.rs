use alkstore::{EnqueueOpts, JobState, OnConflict};

use super::*;
use crate::Harness;

/// `cancel` deletes a live job, pending or claimed, and leaves no dead job.
// Guarantees: Q13
pub(super) async fn cancel_deletes_pending_and_claimed_jobs<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = plain(&store);
    let held = put(&queue, EnqueueOpts::default()).await;
    let _claim = take(&plain(&other), "w").await;
    let pending = put(&queue, EnqueueOpts::default()).await;
    let delayed = put(
        &queue,
        EnqueueOpts::default().delay(Duration::from_secs(60)),
    )
    .await;
    for id in [held, pending, delayed] {
        assert!(queue.cancel(id).await.unwrap());
        assert_eq!(queue.get_job(id).await.unwrap(), None);
        assert!(!queue.cancel(id).await.unwrap(), "it is gone");
    }
    h.advance(1000);
    none_ready(&queue).await;
}

/// `cancel` returns `false` for an unknown id, a job of another queue and a dead job, and changes
/// nothing.
// Guarantees: Q13
pub(super) async fn cancel_ignores_dead_jobs_and_other_queues<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, other) = (
        plain(&store),
        store.queue("other", QueueOpts::default()).unwrap(),
    );
    let dead = put(&queue, EnqueueOpts::default()).await;
    assert!(take(&queue, "w").await.fail(None).await.unwrap());
    let live = put(&queue, EnqueueOpts::default()).await;
    assert!(!other.cancel(live).await.unwrap());
    assert!(!other.cancel(dead).await.unwrap());
    for id in [dead, live + 1, 0, -1, i64::MIN, i64::MAX] {
        assert!(!queue.cancel(id).await.unwrap(), "id {id}");
    }
    assert_eq!(job(&queue, live).await.state, JobState::Pending);
    assert_eq!(job(&queue, dead).await.state, JobState::Dead);
}

/// `get_job` returns live and dead jobs of its own queue only.
// Guarantees: Q13
pub(super) async fn get_job_returns_jobs_of_its_own_queue_only<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, other) = (
        plain(&store),
        store.queue("other", QueueOpts::default()).unwrap(),
    );
    let dead = put(&queue, EnqueueOpts::default()).await;
    assert!(take(&queue, "w").await.fail(None).await.unwrap());
    let live = put(&queue, EnqueueOpts::default()).await;
    for id in [dead, live] {
        assert_eq!(job(&queue, id).await.id, id);
        assert_eq!(other.get_job(id).await.unwrap(), None);
    }
    for id in [live + 1, 0, -1, i64::MIN, i64::MAX] {
        assert_eq!(queue.get_job(id).await.unwrap(), None, "id {id}");
    }
}

/// `cancel_tx` deletes a job of its queue with the commit, and not with a rollback.
// Guarantees: Q21
pub(super) async fn a_cancel_commits_with_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let id = put(&queue, EnqueueOpts::default()).await;
    for commit in [false, true] {
        let mut tx = store.begin_tx().await.unwrap();
        assert!(
            !store
                .queue("other", Default::default())
                .unwrap()
                .cancel_tx(&mut tx, id)
                .await
                .unwrap()
        );
        assert!(queue.cancel_tx(&mut tx, id).await.unwrap());
        assert!(!queue.cancel_tx(&mut tx, id).await.unwrap());
        match commit {
            true => tx.commit().await.unwrap(),
            false => tx.rollback().await.unwrap(),
        }
        assert_eq!(queue.get_job(id).await.unwrap().is_none(), commit);
    }
}

/// `cancel_unique_tx` deletes the job of a key and its next run, in its own queue only.
// Guarantees: Q21
pub(super) async fn a_cancel_by_key_deletes_the_job_and_its_next_run<H: Harness>(h: &H) {
    let store = h.open().await;
    let [other, queue] = ["a", "b"].map(|name| store.queue(name, QueueOpts::default()).unwrap());
    let again = OnConflict::RunAgain;
    let kept = other
        .clone()
        .typed()
        .job(&0)
        .unique("k", again)
        .send()
        .await
        .unwrap();
    queue
        .clone()
        .typed()
        .job(&1)
        .unique("k", again)
        .send()
        .await
        .unwrap();
    let claim = take(&queue, "w").await;
    queue
        .clone()
        .typed()
        .job(&2)
        .unique("k", again)
        .send()
        .await
        .unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(queue.cancel_unique_tx(&mut tx, "k").await.unwrap());
    assert!(!queue.cancel_unique_tx(&mut tx, "k").await.unwrap());
    tx.commit().await.unwrap();
    assert!(!claim.ack().await.unwrap());
    none_ready(&queue).await;
    assert_eq!(job(&other, kept.id).await.state, JobState::Pending);
    let next = queue
        .clone()
        .typed()
        .job(&3)
        .unique("k", again)
        .send()
        .await
        .unwrap();
    assert_eq!(next.outcome, alkstore::EnqueueOutcome::New);
}
