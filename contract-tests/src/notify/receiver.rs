//! The results of a receiver, and its end.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use alkstore::{Error, QueueOpts, WakeReceiver};
use futures::StreamExt;

use crate::Harness;
use crate::run::current_thread;
use crate::support::{
    DropPoint, drop_when_woken, error_of, eventually, is_store_closed, never, on_thread, within,
};

/// A wake that arrives while no `recv` waits is returned by the next one.
// Guarantees: W5
pub(super) async fn a_wake_is_kept_until_it_is_received<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let mut proof = store.listen("channel").await.unwrap();
    store.notify("channel", &1).await.unwrap();
    within(h, proof.recv()).await.unwrap();
    tokio::time::sleep(h.quiet_period()).await;
    assert!(within(h, wakes.recv()).await.is_some());
}

/// A `recv` that is dropped while it waits loses no wake.
// Guarantees: W5
pub(super) async fn a_dropped_recv_loses_no_wake<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    for _ in 0..10 {
        assert_eq!(wakes.recv_timeout(Duration::ZERO).await.unwrap(), None);
        let mut wait = pin!(wakes.recv());
        assert!(futures::poll!(wait.as_mut()).is_pending());
    }
    store.notify("channel", &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
}

/// `try_recv` returns `None` without a wake, each wake once, and `Closed` from the close on.
// Guarantees: W6
pub(super) async fn try_recv_returns_none_a_wake_or_closed<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    assert_eq!(wakes.try_recv().unwrap(), None);
    store.notify("channel", &1).await.unwrap();
    let wake = eventually(h, || ready(wakes.try_recv().unwrap())).await;
    assert_eq!(wake.channel(), "channel");
    store.close().await;
    for _ in 0..2 {
        assert!(matches!(wakes.try_recv(), Err(Error::Closed)));
    }
}

/// `recv_timeout` returns `None` after its timeout, a wake at once, and `Closed` from the close
/// on.
// Guarantees: W6
pub(super) async fn recv_timeout_returns_none_a_wake_or_closed<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let waited = tokio::time::Instant::now();
    assert_eq!(
        wakes.recv_timeout(Duration::from_millis(20)).await.unwrap(),
        None
    );
    assert!(waited.elapsed() >= Duration::from_millis(20));
    store.notify("channel", &1).await.unwrap();
    let wake = within(h, wakes.recv_timeout(Duration::MAX)).await.unwrap();
    assert_eq!(wake.unwrap().channel(), "channel");
    let closing = store.clone();
    let wait = tokio::spawn(async move { wakes.recv_timeout(Duration::from_secs(3600)).await });
    tokio::task::yield_now().await;
    closing.close().await;
    assert!(matches!(within(h, wait).await.unwrap(), Err(Error::Closed)));
}

/// `recv` returns a wake, and `None` once the store is closed, also if it waits then.
// Guarantees: W6
pub(super) async fn recv_returns_a_wake_or_none_once_closed<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let mut waiting = store.listen("channel").await.unwrap();
    store.notify("channel", &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
    let wait = tokio::spawn(async move { while waiting.recv().await.is_some() {} });
    tokio::task::yield_now().await;
    store.close().await;
    within(h, wait).await.unwrap();
    for _ in 0..2 {
        assert_eq!(within(h, wakes.recv()).await, None);
    }
}

/// As a `futures::Stream` a receiver yields its wakes, and ends when it is closed.
// Guarantees: W6
pub(super) async fn a_receiver_is_a_stream_of_wakes<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    store.notify("channel", &1).await.unwrap();
    assert_eq!(within(h, wakes.next()).await.unwrap().channel(), "channel");
    store.close().await;
    assert_eq!(within(h, wakes.next()).await, None);
}

/// A notify wakes all receivers of its channel, those of one store and those of others.
// Guarantees: W5
pub(super) async fn every_receiver_of_a_channel_is_woken<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let mut receivers = Vec::new();
    for number in 0..40 {
        receivers.push(stores[number % 2].listen("channel").await.unwrap());
    }
    stores[0].notify("channel", &1).await.unwrap();
    for wakes in &mut receivers {
        assert!(within(h, wakes.recv()).await.is_some());
    }
}

/// Dropping a receiver does not affect others, and a new one of the same channel works.
// Guarantees: W5
pub(super) async fn a_dropped_receiver_does_not_affect_others<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut kept = store.listen("channel").await.unwrap();
    drop(store.listen("channel").await.unwrap());
    store.notify("channel", &1).await.unwrap();
    assert!(within(h, kept.recv()).await.is_some());
    drop(kept);
    store.notify("channel", &1).await.unwrap();
    let mut again = store.listen("channel").await.unwrap();
    never(h, again.recv()).await;
    store.notify("channel", &1).await.unwrap();
    assert!(within(h, again.recv()).await.is_some());
}

/// Closing a store closes the receivers of all its clones, and those of no other store.
// Guarantees: S4, W7
pub(super) async fn closing_a_store_closes_its_own_receivers_only<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let clone = store.clone();
    let mut others = other.listen("channel").await.unwrap();
    let queue = clone.queue("queue", QueueOpts::default()).unwrap();
    let mut closing: Vec<WakeReceiver> = vec![
        store.listen("channel").await.unwrap(),
        clone.listen("channel").await.unwrap(),
        clone.stream("stream").unwrap().listen().await.unwrap(),
        queue.listen().await.unwrap(),
    ];
    clone.close().await;
    for wakes in &mut closing {
        assert_eq!(within(h, wakes.recv()).await, None);
    }
    assert!(is_store_closed(&error_of(store.listen("channel").await)));
    assert!(is_store_closed(&error_of(
        store.notify("channel", &1).await
    )));
    other.notify("channel", &1).await.unwrap();
    assert!(within(h, others.recv()).await.is_some());
}

/// A receiver works in whichever task it is.
// Guarantees: W6
pub(super) async fn a_receiver_can_move_between_tasks<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    never(h, wakes.recv()).await;
    let listener = tokio::spawn(async move {
        wakes.recv().await.unwrap();
        wakes
    });
    store.notify("channel", &1).await.unwrap();
    let mut wakes = within(h, listener).await.unwrap();
    store.notify("channel", &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
}

/// A `listen` that is dropped midway does not affect a later one.
// Guarantees: W5
pub(super) async fn a_dropped_listen_does_not_affect_later_ones<H: Harness>(h: &H) {
    let store = h.open().await;
    for when in DropPoint::points() {
        let channel = format!("{when:?}");
        drop(when.run(store.listen(&channel)).await);
        let mut wakes = within(h, store.listen(&channel)).await.unwrap();
        store.notify(&channel, &1).await.unwrap();
        assert!(
            within(h, wakes.recv()).await.is_some(),
            "the receiver closed after a `listen` was dropped at {when:?}"
        );
    }
}

/// If the engine can lose its database for good, the loss closes every receiver. On other engines
/// they continue.
// Guarantees: W7
pub(super) async fn losing_the_database_closes_its_receivers<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut wakes = store.listen("channel").await.unwrap();
    let mut waiting = store.stream("stream").unwrap().listen().await.unwrap();
    let wait = tokio::spawn(async move { while waiting.recv().await.is_some() {} });
    if h.remove_database().await {
        within(h, wait).await.unwrap();
        assert_eq!(within(h, wakes.recv()).await, None);
        assert!(matches!(wakes.try_recv(), Err(Error::Closed)));
    } else {
        store.notify("channel", &1).await.unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
        wait.abort();
    }
}

/// A waker that drops its receiver blocks neither the notify nor other receivers. A stopped
/// executor does this.
// Guarantees: W5
pub(super) async fn a_receiver_may_be_dropped_by_its_waker<H: Harness>(h: &H) {
    let store = h.open().await;
    for closes in [false, true] {
        let mut observer = store.listen("channel").await.unwrap();
        let mut wakes = store.listen("channel").await.unwrap();
        drop_when_woken(async move { drop(wakes.recv().await) });
        let waking = store.clone();
        let woken = on_thread(move || {
            current_thread().block_on(async move {
                if closes {
                    waking.close().await;
                } else {
                    waking.notify("channel", &1).await.unwrap();
                }
            })
        });
        within(h, woken).await;
        assert_eq!(within(h, observer.recv()).await.is_none(), closes);
    }
}
