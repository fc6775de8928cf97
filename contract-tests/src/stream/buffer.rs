//! The buffer of a subscription, and its pages.

use alkstore::engine::Streams as _;

use crate::Harness;
use crate::support::{never, number, offsets, within};

use super::subscribe::take;

/// A consumer that is slower than its publishers gets every event once and in order.
// Guarantees: M7
pub(super) async fn a_slow_consumer_gets_every_event_in_order<H: Harness>(h: &H) {
    const BATCHES: i64 = 30;
    const EACH: i64 = 50;
    let (store, other) = (h.open().await, h.open().await);
    let mut events = store
        .stream("stream")
        .unwrap()
        .subscribe("consumer")
        .await
        .unwrap();
    let publisher = tokio::spawn(async move {
        let stream = other.stream("stream").unwrap();
        for batch in 0..BATCHES {
            let batch: Vec<_> = (1..=EACH).map(|n| batch * EACH + n).collect();
            stream.clone().typed().each(&batch).send().await.unwrap();
        }
    });
    for expected in 1..=BATCHES * EACH {
        let event = within(h, events.recv()).await.unwrap().unwrap();
        assert_eq!((event.offset, number(&event)), (expected, expected));
        if expected % 10 == 0 {
            tokio::task::yield_now().await;
        }
        if expected % 500 == 0 {
            events.save_offset().await.unwrap();
        }
    }
    within(h, publisher).await.unwrap();
    never(h, events.recv()).await;
    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), BATCHES * EACH);
}

/// Events of very different sizes arrive one by one, in order.
// Guarantees: M7
pub(super) async fn large_events_arrive_in_order<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let sizes = [1, 400_000, 2, 700_000, 3, 1_500_000, 4, 5, 6];
    for size in sizes {
        stream.publish(&"x".repeat(size)).await.unwrap();
    }
    let mut events = stream.subscribe("consumer").await.unwrap();
    let taken = take(h, &mut events, sizes.len()).await;
    let read: Vec<_> = taken.iter().map(|event| event.payload.len() - 2).collect();
    assert_eq!(read, sizes);
    assert_eq!(offsets(&taken), (1..).take(sizes.len()).collect::<Vec<_>>());
}

/// A subscription buffers a bounded part of the stream, also if large events follow many small
/// ones.
// Guarantees: M7
pub(super) async fn a_subscription_buffers_a_bounded_part_of_the_stream<H: Harness>(h: &H) {
    const SMALL: usize = 1200;
    const LARGE: usize = 150_000;
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let batch: Vec<_> = (0..SMALL).collect();
    stream.clone().typed().each(&batch).send().await.unwrap();
    let large = "x".repeat(LARGE);
    for _ in 0..4 {
        stream
            .clone()
            .typed()
            .each(&[&large; 15])
            .send()
            .await
            .unwrap();
    }
    let mut events = stream.subscribe("consumer").await.unwrap();
    take(h, &mut events, SMALL).await;
    stream.trim_to(i64::MAX).await.unwrap();
    let mut held = 0;
    while let Some(event) = within(h, events.try_recv()).await.unwrap() {
        held += event.size();
    }
    assert!(held < 4_000_000, "{held} bytes were held");
}

/// A page ends with the event that reaches its size limit, and has at least one event if there is
/// any.
// Guarantees: M7
pub(super) async fn a_page_is_bounded_in_events_and_bytes<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    // The sizes include the quotes. Only the event before the last has a key.
    let payload = |size: usize| "x".repeat(size - 2);
    let batch = [10, 20, 30, 10_000, 5].map(payload);
    stream.clone().typed().each(&batch).send().await.unwrap();
    let key = "k".repeat(100);
    stream
        .publish_with_key(Some(&key), &payload(10))
        .await
        .unwrap();
    stream.publish(&payload(10)).await.unwrap();
    for (after, limit, bytes, last) in [
        (0, 10, 1, 1),
        (0, 10, 10, 1),
        (0, 10, 11, 2),
        (0, 10, 30, 2),
        (0, 10, 60, 3),
        (0, 10, 61, 4),
        (0, 2, 1_000_000, 2),
        (3, 10, 10_000, 4),
        (4, 10, 105, 6),
        (4, 10, 106, 6),
        (4, 10, 116, 7),
        (0, 100, i64::MAX, 7),
        (7, 10, 10, 7),
        (-5, 10, 10, 1),
    ] {
        let page = store.engine().read_page("stream", after, limit, bytes);
        let page = offsets(&page.await.unwrap());
        let expected: Vec<_> = (after.max(0) + 1..=last).collect();
        assert_eq!(
            page, expected,
            "{limit} events, {bytes} bytes after {after}"
        );
    }
    let none = store.engine().read_page("none", 0, 10, 10).await;
    assert!(none.unwrap().is_empty());
}
