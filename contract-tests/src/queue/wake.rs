use alkstore::{EnqueueOpts, WakeReceiver};

use super::*;
use crate::Harness;
use crate::support::{never, within};

/// The receiver of a queue gets no wake of another queue, of a channel, stream or outbox of the
/// same name, or of an earlier enqueue.
// Guarantees: W2
pub(super) async fn a_receiver_of_a_queue_ignores_other_topics<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    put(&queue, EnqueueOpts::default()).await;
    let mut wakes = queue.listen().await.unwrap();
    let mut channel = store.listen("work").await.unwrap();
    let other = store.queue("other", QueueOpts::default()).unwrap();
    put(&other, EnqueueOpts::default()).await;
    store
        .outbox("work")
        .unwrap()
        .enqueue(&(), EnqueueOpts::default())
        .await
        .unwrap();
    store.stream("work").unwrap().publish(&()).await.unwrap();
    never(h, wakes.recv()).await;
    never(h, channel.recv()).await;
    store.notify("work", &()).await.unwrap();
    assert!(within(h, channel.recv()).await.is_some());
    never(h, wakes.recv()).await;
    put(&queue, EnqueueOpts::default()).await;
    assert_woken(h, &mut wakes).await;
}

/// An enqueue in a transaction wakes its queue at the commit, and never after a rollback.
// Guarantees: W3
pub(super) async fn enqueue_tx_wakes_at_the_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut here = plain(&store).listen().await.unwrap();
    let mut there = plain(&other).listen().await.unwrap();
    for commit in [false, true] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.enqueue_tx("work", EnqueueOpts::default(), &())
            .await
            .unwrap();
        never(h, here.recv()).await;
        never(h, there.recv()).await;
        if commit {
            tx.commit().await.unwrap();
            assert_woken(h, &mut here).await;
            assert_woken(h, &mut there).await;
        } else {
            tx.rollback().await.unwrap();
            never(h, here.recv()).await;
            never(h, there.recv()).await;
        }
    }
}

/// A retry without a delay wakes the receivers of its queue.
// Guarantees: W4
pub(super) async fn a_retry_wakes_its_queue<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = plain(&store);
    put(&queue, EnqueueOpts::default()).await;
    let claim = take(&queue, "w").await;
    let mut here = queue.listen().await.unwrap();
    let mut there = plain(&other).listen().await.unwrap();
    assert!(claim.retry("again", Some(0)).await.unwrap());
    assert_woken(h, &mut here).await;
    assert_woken(h, &mut there).await;
}

async fn assert_woken<H: Harness>(h: &H, wakes: &mut WakeReceiver) {
    let wake = within(h, wakes.recv()).await.expect("the receiver is open");
    assert_eq!(wake.channel(), "work");
}
