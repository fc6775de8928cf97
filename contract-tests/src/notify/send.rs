//! Notifies in transactions, and refused ones.

use alkstore::{EnqueueOpts, Error};

use crate::Harness;
use crate::support::{error_of, never, read_all, refused, within};

/// A notify in a transaction wakes the receivers of every process at the commit, and not before.
// Guarantees: W3
pub(super) async fn a_notify_in_a_transaction_wakes_at_the_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut own = store.listen("channel").await.unwrap();
    let mut others = other.listen("channel").await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    for _ in 0..3 {
        tx.notify_tx("channel", &1).await.unwrap();
    }
    never(h, own.recv()).await;
    assert_eq!(others.try_recv().unwrap(), None);
    tx.commit().await.unwrap();
    assert_eq!(within(h, own.recv()).await.unwrap().channel(), "channel");
    assert_eq!(within(h, others.recv()).await.unwrap().channel(), "channel");
}

/// A notify in a transaction that is rolled back or dropped never wakes a receiver, not even at
/// the commit of another transaction.
// Guarantees: W3
pub(super) async fn a_rolled_back_notify_wakes_no_receiver<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut own = store.listen("channel").await.unwrap();
    let mut others = other.listen("channel").await.unwrap();
    for drops in [true, false] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.notify_tx("channel", &1).await.unwrap();
        if drops {
            drop(tx)
        } else {
            tx.rollback().await.unwrap()
        }
    }
    let mut tx = store.begin_tx().await.unwrap();
    tx.notify_tx("another", &1).await.unwrap();
    tx.commit().await.unwrap();
    never(h, own.recv()).await;
    assert_eq!(others.try_recv().unwrap(), None);
}

/// A notify that joins a transaction of the application wakes at the commit, and never after a
/// rollback.
// Guarantees: X3, W3
pub(super) async fn a_notify_in_an_applications_transaction_wakes_at_the_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    for commit in [false, true] {
        let channel = format!("commit {commit}");
        let mut receivers = [
            store.listen(&channel).await.unwrap(),
            other.listen(&channel).await.unwrap(),
        ];
        let (joining, name) = (store.clone(), channel.clone());
        let body = h.with_application_tx(
            commit,
            Box::new(|connection| {
                Box::pin(async move { joining.join_tx(connection).notify_tx(&name, &1).await })
            }),
        );
        body.await.unwrap();
        for wakes in &mut receivers {
            if commit {
                assert_eq!(within(h, wakes.recv()).await.unwrap().channel(), channel);
            } else {
                never(h, wakes.recv()).await;
            }
        }
    }
}

/// A notify that returns an error wakes no receiver.
// Guarantees: W5
pub(super) async fn a_refused_notify_wakes_no_receiver<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let unmapped = std::collections::BTreeMap::from([((1, 2), 3)]);
    error_of(store.notify("channel", &unmapped).await);
    error_of(store.notify("", &1).await);
    if let Some(limit) = h.notify_limit() {
        error_of(store.notify("channel", &"x".repeat(limit)).await);
    }
    never(h, wakes.recv()).await;
}

/// If the engine has a limit for the payload of a notify, it is exactly the first encoded size
/// that is refused. Other engines accept a large payload.
// Guarantees: P5
pub(super) async fn the_notify_limit_applies_to_the_encoded_payload<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let Some(limit) = h.notify_limit() else {
        let large = "x".repeat(100_000);
        store.notify("channel", &large).await.unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
        let mut tx = store.begin_tx().await.unwrap();
        tx.notify_tx("channel", &large).await.unwrap();
        tx.commit().await.unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
        return;
    };
    // Each text is encoded with two quotes, and each line break with two bytes.
    let fits = ["x".repeat(limit - 3), "\n".repeat((limit - 3) / 2)];
    let too_large = [
        "x".repeat(limit - 2),
        "\n".repeat(limit / 2),
        "x".repeat(10 * limit),
    ];
    for payload in &fits {
        assert!(serde_json::to_vec(payload).unwrap().len() < limit);
        store.notify("channel", payload).await.unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
        store
            .with_tx(async |tx| tx.notify_tx("channel", payload).await)
            .await
            .unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
    }
    for payload in &too_large {
        let mut tx = store.begin_tx().await.unwrap();
        let errors = [
            refused(store.notify("channel", payload)),
            refused(tx.notify_tx("channel", payload)),
        ];
        for error in errors {
            assert!(
                matches!(error, Error::PayloadTooLarge { limit: named } if named == limit),
                "{error:?}",
            );
        }
    }
}

/// A payload that a notify refuses never reaches the database, and the transaction stays usable.
// Guarantees: P5
pub(super) async fn a_payload_that_is_too_large_leaves_the_transaction_usable<H: Harness>(h: &H) {
    let store = h.open().await;
    let large = "x".repeat(h.notify_limit().unwrap_or(100_000));
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    let refused = tx.notify_tx("channel", &large).await.is_err();
    assert_eq!(refused, h.notify_limit().is_some());
    // The limit applies to notifies only.
    assert_eq!(tx.publish_tx("stream", &large).await.unwrap(), 2);
    tx.enqueue_tx("queue", EnqueueOpts::default(), &large)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let events = read_all(&store, "stream").await;
    assert_eq!(events[1].payload_as::<String>().unwrap(), large);
}
