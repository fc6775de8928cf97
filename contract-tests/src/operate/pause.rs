use std::time::Duration;

use alkstore::EnqueueOpts;
use alkstore::engine::Queues as _;

use super::*;
use crate::Harness;
use crate::support::within;

/// No process claims a job of a paused queue, and everything else goes on.
// Guarantees: A1
pub(super) async fn a_paused_queue_hands_out_nothing<H: Harness>(h: &H) {
    let (one, two) = (h.open().await, h.open().await);
    let (ours, theirs) = (queue(&one), queue(&two));
    let first = ours.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let claim = ours.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(ours.pause().await.unwrap());
    assert!(!theirs.pause().await.unwrap(), "it is paused already");
    assert!(theirs.is_paused().await.unwrap());

    let opts = EnqueueOpts::default().priority(1);
    let second = theirs.enqueue(&2, opts).await.unwrap();
    for queue in [&ours, &theirs] {
        assert!(queue.claim_one("w").await.unwrap().is_none());
        assert!(queue.claim_batch("w", 10).await.unwrap().is_empty());
    }
    assert!(claim.heartbeat(60).await.unwrap());
    assert!(claim.retry("later", Some(0)).await.unwrap());
    let opts = EnqueueOpts::default().expires(Duration::from_secs(60));
    theirs.enqueue(&0, opts).await.unwrap();
    h.advance(61);
    let swept = theirs.sweep_expired().await.unwrap();
    assert_eq!(swept.expired, 1, "a paused queue must still be swept");
    let other = one.queue("other", QueueOpts::default()).unwrap();
    other.enqueue(&3, EnqueueOpts::default()).await.unwrap();
    assert!(other.claim_one("w").await.unwrap().is_some());
    assert!(!other.is_paused().await.unwrap());

    assert!(theirs.resume().await.unwrap());
    assert!(!ours.resume().await.unwrap(), "it runs already");
    let claimed = ours.claim_batch("w", 10).await.unwrap();
    let claimed: Vec<_> = claimed.iter().map(|claim| claim.id).collect();
    assert_eq!(claimed, [second, first]);
}

/// A worker of a paused queue waits until it is resumed.
// Guarantees: A1
pub(super) async fn a_paused_queue_has_no_next_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let opts = EnqueueOpts::default().delay(Duration::from_secs(60));
    queue.enqueue(&1, opts).await.unwrap();
    assert!(store.engine().next_ready("work").await.unwrap().is_some());
    queue.pause().await.unwrap();
    assert_eq!(store.engine().next_ready("work").await.unwrap(), None);
}

/// The receivers of a queue are woken in every process when it is resumed.
// Guarantees: A1
pub(super) async fn a_resumed_queue_wakes_its_workers<H: Harness>(h: &H) {
    let (one, two) = (h.open().await, h.open().await);
    queue(&one)
        .enqueue(&1, EnqueueOpts::default())
        .await
        .unwrap();
    queue(&one).pause().await.unwrap();
    let mut wakes = [
        queue(&one).listen().await.unwrap(),
        queue(&two).listen().await.unwrap(),
    ];
    queue(&one).resume().await.unwrap();
    for wakes in &mut wakes {
        within(h, wakes.recv()).await.expect("the store is open");
    }
}
