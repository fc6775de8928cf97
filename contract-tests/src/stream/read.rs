//! Reading events by offset.

use crate::Harness;
use crate::support::{filled, numbers, offsets, read_all};

/// `read_since` returns the events with a greater offset in ascending order, at most `limit`.
// Guarantees: M4
pub(super) async fn read_since_returns_the_events_after_an_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream
        .clone()
        .typed()
        .each(&[10, 20, 30])
        .send()
        .await
        .unwrap();
    let cases: [(i64, i64, &[i64]); 6] = [
        (0, 10, &[10, 20, 30]),
        (0, 2, &[10, 20]),
        (1, 1, &[20]),
        (2, 10, &[30]),
        (3, 10, &[]),
        (4, 10, &[]),
    ];
    for (offset, limit, expected) in cases {
        let events = stream.read_since(offset, limit).await.unwrap();
        assert_eq!(
            numbers(&events),
            expected,
            "since {offset}, at most {limit}"
        );
    }
}

/// A limit below one returns no events, and is no error.
// Guarantees: T5, M4
pub(super) async fn a_limit_below_one_returns_no_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    let events = stream.subscribe("consumer").await.unwrap();
    for limit in [0, -1, i64::MIN] {
        assert!(stream.read_since(0, limit).await.unwrap().is_empty());
        assert!(
            stream
                .read_from_consumer("consumer", limit)
                .await
                .unwrap()
                .is_empty()
        );
        assert!(events.read_since(0, limit).await.unwrap().is_empty());
    }
}

/// Offsets and limits have their normal meaning up to the ends of `i64`.
// Guarantees: T5, M4
pub(super) async fn offsets_and_limits_may_be_any_integer<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.clone().typed().each(&[1, 2]).send().await.unwrap();
    for offset in [i64::MIN, -1, 0] {
        let events = stream.read_since(offset, i64::MAX).await.unwrap();
        assert_eq!(offsets(&events), [1, 2], "since {offset}");
    }
    assert!(
        stream
            .read_since(i64::MAX, i64::MAX)
            .await
            .unwrap()
            .is_empty()
    );
    stream.save_offset("consumer", i64::MAX).await.unwrap();
    assert!(
        stream
            .read_from_consumer("consumer", i64::MAX)
            .await
            .unwrap()
            .is_empty()
    );
}

/// Consecutive pages return every event once.
// Guarantees: M4
pub(super) async fn a_long_stream_is_read_in_pages<H: Harness>(h: &H) {
    const EVENTS: i64 = 1300;
    let store = h.open().await;
    let stream = filled(&store, EVENTS).await;
    let mut read = Vec::new();
    loop {
        let from = read.last().copied().unwrap_or(0);
        let page = stream.read_since(from, 501).await.unwrap();
        read.extend(offsets(&page));
        if page.len() < 501 {
            break;
        }
    }
    assert_eq!(read, (1..=EVENTS).collect::<Vec<_>>());
    assert_eq!(numbers(&read_all(&store, "stream").await), read);
}

/// A stream without any publish has no events, and a trim of it deletes nothing.
// Guarantees: M4
pub(super) async fn an_unknown_stream_is_empty<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    assert!(stream.read_since(0, 10).await.unwrap().is_empty());
    assert!(
        stream
            .read_from_consumer("consumer", 10)
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
    assert_eq!(stream.trim_to(i64::MAX).await.unwrap(), 0);
    assert_eq!(stream.publish(&1).await.unwrap(), 1);
}

/// Every process reads the same events with the same offsets.
// Guarantees: M4
pub(super) async fn all_processes_read_the_same_events<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await, h.open().await];
    for (payload, store) in std::iter::zip(1..=9, stores.iter().cycle()) {
        assert_eq!(
            store
                .stream("stream")
                .unwrap()
                .publish(&payload)
                .await
                .unwrap(),
            payload
        );
    }
    let first = read_all(&stores[0], "stream").await;
    assert_eq!(numbers(&first), (1..=9).collect::<Vec<_>>());
    for store in &stores[1..] {
        assert_eq!(read_all(store, "stream").await, first);
    }
}
