//! The id that a job was sent with, after requeues have given it others.

use alkstore::{Engine, HOUR, JobState, Policy, QueueDef, TypedQueue, Waited};

use crate::Harness;
use crate::support::within;

const IMPORTS: QueueDef<u8> = QueueDef::new("imports");

async fn kill<E: Engine>(queue: &TypedQueue<E, u8>) {
    let claim = queue.claim_one("w").await.unwrap().unwrap();
    assert!(claim.fail(Some("broken")).await.unwrap());
}

/// Returns the first and the current id of a job that was requeued twice.
async fn requeued<E: Engine>(queue: &TypedQueue<E, u8>) -> (i64, i64) {
    let first = queue.job(&1).send().await.unwrap();
    let mut current = first;
    for _ in 0..2 {
        kill(queue).await;
        current = queue.requeue(current).await.unwrap().unwrap();
    }
    (first, current)
}

// Guarantees: QD6
pub(super) async fn an_id_finds_its_job_after_requeues<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, outbox) = (store.queue_of(IMPORTS), QueueDef::outbox("imports"));
    queue
        .set_policy(Policy::default().keep_done(HOUR))
        .await
        .unwrap();
    let (first, current) = requeued(&queue).await;
    let (message, current_message) = requeued(&store.queue_of(outbox)).await;
    assert_eq!(queue.get_job(first).await.unwrap().unwrap().id, current);
    assert_eq!(queue.get_job(message).await.unwrap(), None);
    let mut tx = store.begin_tx().await.unwrap();
    assert_eq!(
        tx.get_job_tx("imports", first).await.unwrap().unwrap().id,
        current
    );
    let found = tx.outbox_get_job_tx("imports", message).await.unwrap();
    assert_eq!(found.unwrap().id, current_message);
    tx.commit().await.unwrap();

    let finish = async { queue.claim_one("w").await.unwrap().unwrap().ack().await };
    let (waited, _) = within(h, async { tokio::join!(queue.wait(first, HOUR), finish) }).await;
    assert!(matches!(waited.unwrap(), Waited::Done(job) if job.id == current));
    assert_eq!(
        queue.get_job(first).await.unwrap().unwrap().state,
        JobState::Done
    );
}

// Guarantees: QD6
pub(super) async fn an_id_cancels_its_job_after_requeues<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue_of(IMPORTS);
    for way in 0..3 {
        let (first, current) = requeued(&queue).await;
        for is_live in [true, false] {
            let cancelled = match way {
                0 => queue.cancel(first).await,
                1 => queue.cancel_running(first).await,
                _ => {
                    let mut tx = store.begin_tx().await.unwrap();
                    let cancelled = queue.cancel_tx(&mut tx, first).await;
                    tx.commit().await.and(cancelled)
                }
            };
            assert_eq!(cancelled.unwrap(), is_live, "way {way}");
        }
        assert_eq!(queue.get_job(current).await.unwrap(), None);
    }
}

/// The operator has seen the first death, and knows nothing of the last.
// Guarantees: QD6
pub(super) async fn an_old_id_purges_and_requeues_nothing<H: Harness>(h: &H) {
    let queue = h.open().await.queue_of(IMPORTS);
    let (first, current) = requeued(&queue).await;
    kill(&queue).await;
    assert!(!queue.purge(first).await.unwrap());
    assert_eq!(queue.requeue(first).await.unwrap(), None);
    assert!(!queue.cancel(first).await.unwrap());
    let job = queue.get_job(first).await.unwrap().unwrap();
    assert_eq!((job.id, job.state), (current, JobState::Dead));
}
