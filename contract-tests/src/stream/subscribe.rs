//! Subscriptions: all existing events, and then the new ones.

use std::time::Duration;

use alkstore::{EventReceiver, StreamEvent};
use futures::FutureExt as _;
use futures::future::{join, join_all};
use tokio::time::timeout;

use crate::Harness;
use crate::run::current_thread;
use crate::support::{DropPoint, filled, never, numbers, offsets, on_thread, within};

/// Receives the next `count` events.
pub(super) async fn take<H: Harness>(
    h: &H,
    events: &mut EventReceiver<H::Engine>,
    count: usize,
) -> Vec<StreamEvent> {
    let mut taken = Vec::new();
    while taken.len() < count {
        taken.push(within(h, events.recv()).await.unwrap().unwrap());
    }
    taken
}

/// A consumer without a saved offset gets all existing events in order.
// Guarantees: M7
pub(super) async fn a_subscription_starts_with_the_existing_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    let taken = take(h, &mut events, 5).await;
    assert_eq!(taken, stream.read_since(0, 10).await.unwrap());
    assert_eq!(numbers(&taken), [1, 2, 3, 4, 5]);
    never(h, events.recv()).await;
}

/// A subscription starts after the saved offset, even if that is beyond the last event.
// Guarantees: M7
pub(super) async fn a_subscription_starts_after_the_saved_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    stream.save_offset("consumer", 3).await.unwrap();
    stream.save_offset("ahead", 6).await.unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    let mut ahead = stream.subscribe("ahead").await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 2).await), [4, 5]);
    never(h, ahead.recv()).await;
    stream.publish(&6).await.unwrap();
    stream.publish(&7).await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 2).await), [6, 7]);
    assert_eq!(numbers(&take(h, &mut ahead, 1).await), [7]);
}

/// After the last event a subscription waits for new ones, whichever method publishes them.
// Guarantees: M7
pub(super) async fn a_subscription_waits_for_new_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 1).await), [1]);
    for payload in 2..=6 {
        never(h, events.recv()).await;
        match payload {
            2 => drop(stream.publish(&payload).await.unwrap()),
            3 => drop(
                stream
                    .publish_with_key(Some("key"), &payload)
                    .await
                    .unwrap(),
            ),
            4 => drop(
                stream
                    .clone()
                    .typed()
                    .each(&[payload])
                    .send()
                    .await
                    .unwrap(),
            ),
            5 => drop(
                store
                    .with_tx(async |tx| tx.publish_tx("stream", &5).await)
                    .await
                    .unwrap(),
            ),
            _ => {
                let joining = store.clone();
                let body = h.with_application_tx(
                    true,
                    Box::new(|connection| {
                        Box::pin(async move {
                            joining
                                .join_tx(connection)
                                .publish_tx("stream", &6)
                                .await
                                .map(drop)
                        })
                    }),
                );
                body.await.unwrap();
            }
        }
        assert_eq!(numbers(&take(h, &mut events, 1).await), [payload]);
    }
}

/// Subscriptions in every process get the events of all processes in the same order.
// Guarantees: M7
pub(super) async fn a_subscription_gets_the_events_of_every_process<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await, h.open().await];
    let mut receivers = Vec::new();
    for store in &stores {
        receivers.push(
            store
                .stream("stream")
                .unwrap()
                .subscribe("consumer")
                .await
                .unwrap(),
        );
    }
    for (payload, store) in std::iter::zip(1..=6, stores.iter().cycle()) {
        assert_eq!(
            store
                .stream("stream")
                .unwrap()
                .publish(&payload)
                .await
                .unwrap(),
            payload
        );
        for events in &mut receivers {
            assert_eq!(numbers(&take(h, events, 1).await), [payload]);
        }
    }
}

/// Subscriptions that begin during publishes get every event.
// Guarantees: M7
pub(super) async fn subscribing_during_publishes_misses_no_event<H: Harness>(h: &H) {
    const EVENTS: usize = 40;
    let (store, other) = (h.open().await, h.open().await);
    let stream = other.stream("stream").unwrap();
    let publisher = tokio::spawn(async move {
        for payload in 0..EVENTS {
            stream.publish(&payload).await.unwrap();
        }
    });
    let mut receivers = Vec::new();
    while !publisher.is_finished() && receivers.len() < 40 {
        let stream = store.stream("stream").unwrap();
        receivers.push(stream.subscribe("consumer").await.unwrap());
        tokio::task::yield_now().await;
    }
    within(h, publisher).await.unwrap();
    for events in &mut receivers {
        let taken = take(h, events, EVENTS).await;
        assert_eq!(offsets(&taken), (1..).take(EVENTS).collect::<Vec<_>>());
    }
}

/// Consumers of one stream do not slow each other down and do not move each other's offsets.
// Guarantees: M7
pub(super) async fn consumers_do_not_slow_each_other_down<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let mut still = stream.subscribe("still").await.unwrap();
    let mut fast = stream.subscribe("fast").await.unwrap();
    take(h, &mut still, 1).await;
    assert_eq!(numbers(&take(h, &mut fast, 3).await), [1, 2, 3]);
    fast.save_offset().await.unwrap();
    still.save_offset().await.unwrap();
    let batch: Vec<_> = (4..=2000).collect();
    stream.clone().typed().each(&batch).send().await.unwrap();
    assert_eq!(take(h, &mut fast, 1997).await.last().unwrap().offset, 2000);
    assert_eq!(stream.get_offset("fast").await.unwrap(), 3);
    assert_eq!(stream.get_offset("still").await.unwrap(), 1);
    assert_eq!(numbers(&take(h, &mut still, 2).await), [2, 3]);
}

/// A subscription continues after a trim: with the next event, or with the first that is left.
// Guarantees: M7
pub(super) async fn a_subscription_continues_after_a_trim<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 5).await), [1, 2, 3, 4, 5]);
    assert_eq!(stream.trim_to(4).await.unwrap(), 4);
    stream.publish(&6).await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 1).await), [6]);
    events.save_offset().await.unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 6);

    let mut late = stream.subscribe("late").await.unwrap();
    assert_eq!(numbers(&take(h, &mut late, 2).await), [5, 6]);
    never(h, late.recv()).await;
}

/// A subscription whose next events were all trimmed continues with new ones.
// Guarantees: M7
pub(super) async fn a_subscription_continues_after_a_full_trim<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(stream.trim_to(i64::MAX).await.unwrap(), 3);
    never(h, events.recv()).await;
    stream.publish(&4).await.unwrap();
    let taken = take(h, &mut events, 1).await;
    assert_eq!((offsets(&taken), numbers(&taken)), (vec![4], vec![4]));
}

/// A subscription gets an event when its transaction commits, and never if it is rolled back.
// Guarantees: M7
pub(super) async fn a_subscription_gets_committed_events_only<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut events = other
        .stream("stream")
        .unwrap()
        .subscribe("consumer")
        .await
        .unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    never(h, events.recv()).await;
    tx.rollback().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &2).await.unwrap();
    tx.publish_tx("stream", &3).await.unwrap();
    never(h, events.recv()).await;
    tx.commit().await.unwrap();
    let taken = take(h, &mut events, 2).await;
    assert_eq!((offsets(&taken), numbers(&taken)), (vec![1, 2], vec![2, 3]));
}

/// Dropping a subscription does not affect others, and the same consumer can subscribe again.
// Guarantees: M7
pub(super) async fn a_dropped_subscription_does_not_affect_others<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 2).await;
    let mut kept = stream.subscribe("kept").await.unwrap();
    for _ in 0..20 {
        let mut dropped = stream.subscribe("dropped").await.unwrap();
        assert_eq!(numbers(&take(h, &mut dropped, 1).await), [1]);
    }
    assert_eq!(numbers(&take(h, &mut kept, 2).await), [1, 2]);
    stream.publish(&3).await.unwrap();
    assert_eq!(numbers(&take(h, &mut kept, 1).await), [3]);
}

/// A `subscribe` that is dropped midway does not affect a later one.
// Guarantees: M7
pub(super) async fn a_dropped_subscribe_does_not_affect_later_ones<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for (when, offset) in std::iter::zip(DropPoint::points(), 1..) {
        drop(when.run(stream.subscribe("consumer")).await);
        let mut events = within(h, stream.subscribe("consumer")).await.unwrap();
        stream.publish(&offset).await.unwrap();
        assert_eq!(
            offsets(&take(h, &mut events, 1).await),
            [offset],
            "wrong event after a `subscribe` was dropped at {when:?}"
        );
        events.save_offset().await.unwrap();
    }
}

/// A receiver may be polled on another runtime than before, whether the first one was dropped or is no longer
/// driven.
// Guarantees: M7
pub(super) async fn a_subscription_moves_between_runtimes<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for (offset, is_dropped) in (1..).zip([true, false]) {
        let mut events = stream.subscribe(&offset.to_string()).await.unwrap();
        if offset > 1 {
            events.recv().await.unwrap().unwrap();
        }
        let (mut events, runtime) = on_thread(move || {
            let runtime = current_thread();
            let waits = runtime.block_on(async {
                // Until it has read the end of the stream, and rests.
                let received = timeout(Duration::from_millis(20), events.recv());
                received.await.is_err()
            });
            assert!(waits, "there is no further event");
            (events, (!is_dropped).then_some(runtime))
        })
        .await;
        never(h, events.recv()).await;
        stream.publish(&0).await.unwrap();
        let event = within(h, events.recv()).await.unwrap().unwrap();
        assert_eq!(event.offset, offset);
        on_thread(move || drop(runtime)).await;
    }
}

/// A page that ends because of its size is followed by the next one at once.
// Guarantees: M7
pub(super) async fn events_with_headers_are_read_without_pauses<H: Harness>(h: &H) {
    const EVENTS: i64 = 800;
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let tagged = store.clone().with_headers(|headers| {
        (0..5).for_each(|n| headers.insert(n.to_string(), "value"));
    });
    let payload = "x".repeat(3000);
    let batch = vec![&payload; usize::try_from(EVENTS).unwrap()];
    let tagged = tagged.stream("stream").unwrap();
    tagged.clone().typed().each(&batch).send().await.unwrap();
    let mut events = stream.subscribe("c").await.unwrap();
    for offset in 1..=EVENTS {
        // A pause is as long as the re-read interval.
        let event = timeout(Duration::from_secs(4), events.recv()).await;
        let event = event.expect("there are no pauses");
        assert_eq!(event.unwrap().unwrap().offset, offset);
    }
}

/// Many subscribers at the same offset each get every event, beside others that stop reading or are dropped.
// Guarantees: M7
pub(super) async fn many_subscribers_each_get_every_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let subscribe = async |_| stream.subscribe("consumer").await.unwrap();
    let mut active = join_all((0..8).map(subscribe)).await;
    let mut stalled = join_all((0..4).map(subscribe)).await;
    for events in &mut stalled {
        // This begins a read, and leaves it unfinished if it has to wait.
        events.recv().now_or_never();
    }
    stalled.truncate(2);
    let publish = async {
        for number in 2..=20 {
            stream.publish(&number).await.unwrap();
        }
    };
    let receive = join_all(active.iter_mut().map(|events| take(h, events, 20)));
    let ((), received) = join(publish, receive).await;
    for events in received {
        assert_eq!(numbers(&events), Vec::from_iter(1..=20));
    }
}
