//! The results of an event receiver, and its saved offset.

use alkstore::Error;
use futures::StreamExt;

use crate::Harness;
use crate::support::{
    DropPoint, error_of, filled, is_store_closed, never, number, numbers, offsets, within,
};

use super::subscribe::take;

/// Receiving events saves no offset: a consumer that does not save gets all events again.
// Guarantees: M8
pub(super) async fn receiving_an_event_saves_no_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    for _ in 0..2 {
        let mut events = stream.subscribe("consumer").await.unwrap();
        assert_eq!(numbers(&take(h, &mut events, 3).await), [1, 2, 3]);
        drop(events);
        assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
    }
}

/// A save covers the events up to the last one received, not those that are only buffered.
// Guarantees: M8
pub(super) async fn a_save_covers_received_events_only<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 20).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    for yielded in [1, 2, 7] {
        let missing = yielded - events.offset();
        take(h, &mut events, usize::try_from(missing).unwrap()).await;
        assert!(events.save_offset().await.unwrap());
        assert!(!events.save_offset().await.unwrap(), "it is saved already");
        assert_eq!(stream.get_offset("consumer").await.unwrap(), yielded);
    }
    drop(events);
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 1).await), [8]);
}

/// A save before the first received event changes nothing.
// Guarantees: M8
pub(super) async fn a_save_before_any_event_does_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert!(!events.save_offset().await.unwrap());
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
    stream.save_offset("other", 3).await.unwrap();
    let mut events = stream.subscribe("other").await.unwrap();
    assert_eq!(events.try_recv().await.unwrap(), None);
    events.save_offset().await.unwrap();
    assert_eq!(stream.get_offset("other").await.unwrap(), 3);
    assert_eq!(events.offset(), 0);
}

/// A receiver that is behind the saved offset of its consumer does not move it back.
// Guarantees: M8
pub(super) async fn a_receiver_never_moves_the_saved_offset_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    take(h, &mut events, 2).await;
    stream.save_offset("consumer", 3).await.unwrap();
    assert!(!events.save_offset().await.unwrap());
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 3);
    // The position of the receiver is independent of the saved offset.
    assert_eq!(numbers(&take(h, &mut events, 1).await), [3]);
}

/// `offset()` is 0 before the first event, and then the offset of the last one received.
// Guarantees: M8
pub(super) async fn the_offset_of_a_receiver_is_that_of_its_last_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    stream.save_offset("consumer", 1).await.unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(events.offset(), 0);
    take(h, &mut events, 1).await;
    assert_eq!(events.offset(), 2);
    assert_eq!(events.try_recv().await.unwrap().unwrap().offset, 3);
    assert_eq!(events.offset(), 3);
    assert_eq!(events.try_recv().await.unwrap(), None);
    assert_eq!(events.offset(), 3);
    store.close().await;
    assert_eq!(events.offset(), 3);
}

/// `try_recv` returns the next event, `None` after the last one, and `Closed` from the close on.
// Guarantees: M8
pub(super) async fn try_recv_returns_an_event_none_or_closed<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let stream = filled(&store, 2).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    for payload in [1, 2] {
        assert_eq!(number(&events.try_recv().await.unwrap().unwrap()), payload);
    }
    assert_eq!(events.try_recv().await.unwrap(), None);
    // `try_recv` reads committed events without a wake.
    other.stream("stream").unwrap().publish(&3).await.unwrap();
    assert_eq!(number(&events.try_recv().await.unwrap().unwrap()), 3);
    assert_eq!(events.try_recv().await.unwrap(), None);
    store.close().await;
    for _ in 0..2 {
        assert!(matches!(events.try_recv().await, Err(Error::Closed)));
    }
}

/// `recv` after `try_recv` misses no event: `try_recv` may use up a wake while it still has
/// buffered events.
// Guarantees: M8
pub(super) async fn recv_after_try_recv_misses_no_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 2).await;
    let mut proof = stream.listen().await.unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    // The second event was fetched together with the first.
    assert_eq!(numbers(&take(h, &mut events, 1).await), [1]);
    stream.publish(&3).await.unwrap();
    within(h, proof.recv()).await.unwrap();
    assert_eq!(number(&events.try_recv().await.unwrap().unwrap()), 2);
    assert_eq!(numbers(&take(h, &mut events, 1).await), [3]);
    assert_eq!(events.try_recv().await.unwrap(), None);
    stream.publish(&4).await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 1).await), [4]);
}

/// A `recv` that is dropped loses no event, and none is received twice.
// Guarantees: M8
pub(super) async fn a_dropped_recv_loses_no_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    let mut taken = Vec::new();
    for (when, next) in std::iter::zip(DropPoint::points(), 2..) {
        if let Some(event) = within(h, when.run(events.recv())).await {
            taken.push(event.unwrap().unwrap());
        }
        stream.publish(&next).await.unwrap();
    }
    let all = 1 + DropPoint::points().count();
    taken.extend(take(h, &mut events, all - taken.len()).await);
    assert_eq!(offsets(&taken), (1..).take(all).collect::<Vec<_>>());
    never(h, events.recv()).await;
}

/// `recv` and `try_recv` that are dropped alternately lose no event: each completes the read that
/// the other began.
// Guarantees: M8
pub(super) async fn alternating_dropped_recv_and_try_recv_lose_no_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    let mut taken = Vec::new();
    let mut published = 1;
    for polls in 0..16 {
        // A read that began before the publish must not hide the event from later ones.
        let when = DropPoint::AfterPolls(polls / 2 % 4);
        if polls % 2 == 0 {
            // After the last event nothing wakes the read, so it may never be polled again.
            let begun = tokio::time::timeout(h.quiet_period(), when.run(events.recv())).await;
            taken.extend(begun.ok().flatten().map(|event| event.unwrap().unwrap()));
        } else if let Some(event) = when.run(events.try_recv()).await {
            taken.extend(event.unwrap());
        }
        published += 1;
        stream.publish(&published).await.unwrap();
        if polls >= 8
            && let Some(event) = DropPoint::AfterPolls(polls - 8)
                .run(events.try_recv())
                .await
        {
            taken.extend(event.unwrap());
        }
        let missing = usize::try_from(published).unwrap() - taken.len();
        taken.extend(take(h, &mut events, missing).await);
    }
    assert_eq!(offsets(&taken), (1..=published).collect::<Vec<_>>());
}

/// `read_since` of a receiver reads anywhere in the stream and does not move the receiver.
// Guarantees: M8
pub(super) async fn reading_earlier_events_does_not_move_the_receiver<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 4).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    take(h, &mut events, 2).await;
    assert_eq!(
        offsets(&events.read_since(0, 10).await.unwrap()),
        [1, 2, 3, 4]
    );
    assert_eq!(offsets(&events.read_since(3, 10).await.unwrap()), [4]);
    assert_eq!(offsets(&events.read_since(0, 1).await.unwrap()), [1]);
    assert_eq!(events.offset(), 2);
    assert_eq!(numbers(&take(h, &mut events, 2).await), [3, 4]);
}

/// As a `futures::Stream` a receiver yields the results of `recv`, and ends when it is closed.
// Guarantees: M8
pub(super) async fn a_receiver_is_a_stream_of_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 2).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    for payload in 1..=3 {
        if payload == 3 {
            stream.publish(&payload).await.unwrap();
        }
        let event = within(h, events.next()).await.unwrap().unwrap();
        assert_eq!((number(&event), events.offset()), (payload, payload));
    }
    events.save_offset().await.unwrap();
    store.close().await;
    assert!(within(h, events.next()).await.is_none());
}

/// Closing the store ends a subscription, with buffered events or waiting. A new one continues
/// after the saved offset.
// Guarantees: S4, M8
pub(super) async fn a_new_subscription_continues_after_a_closed_one<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    let mut waiting = stream.subscribe("waiting").await.unwrap();
    take(h, &mut waiting, 5).await;
    let wait = tokio::spawn(async move { waiting.recv().await.is_none() });
    take(h, &mut events, 2).await;
    events.save_offset().await.unwrap();
    store.close().await;
    assert!(within(h, wait).await.unwrap());
    for _ in 0..2 {
        assert!(within(h, events.recv()).await.is_none());
    }
    assert!(is_store_closed(&error_of(events.save_offset().await)));
    assert!(is_store_closed(&error_of(events.read_since(0, 1).await)));

    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&6).await.unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 4).await), [3, 4, 5, 6]);
}

/// A subscription can be read in one task after another.
// Guarantees: M8
pub(super) async fn a_subscription_can_move_between_tasks<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    take(h, &mut events, 1).await;
    never(h, events.recv()).await;
    let reading = tokio::spawn(async move { (events.recv().await.unwrap().unwrap(), events) });
    stream.publish(&2).await.unwrap();
    let (event, mut events) = within(h, reading).await.unwrap();
    assert_eq!(number(&event), 2);
    stream.publish(&3).await.unwrap();
    assert_eq!(numbers(&take(h, &mut events, 1).await), [3]);
}

/// If the engine can lose its database for good, the loss ends a subscription, which returns only
/// database errors before. On other engines it continues.
// Guarantees: W7, M8
pub(super) async fn losing_the_database_ends_its_subscriptions<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let mut events = stream.subscribe("consumer").await.unwrap();
    take(h, &mut events, 1).await;
    if h.remove_database().await {
        let ended = async {
            while let Some(event) = events.recv().await {
                assert!(
                    matches!(event, Err(Error::Database(_))),
                    "expected a database error, got {event:?}"
                );
            }
        };
        within(h, ended).await;
        assert!(matches!(events.try_recv().await, Err(Error::Closed)));
    } else {
        stream.publish(&2).await.unwrap();
        assert_eq!(numbers(&take(h, &mut events, 1).await), [2]);
    }
}
