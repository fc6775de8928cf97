//! Trimming a stream.

use alkstore::QueueOpts;
use futures::future::poll_immediate;

use crate::Harness;
use crate::support::{filled, numbers, offsets, read_all};

/// A trim deletes the events up to and including its offset and returns their number. Later events
/// keep their offsets.
// Guarantees: M6
pub(super) async fn a_trim_deletes_events_up_to_and_including_its_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 6).await;
    assert_eq!(stream.trim_to(2).await.unwrap(), 2);
    let events = read_all(&store, "stream").await;
    assert_eq!(
        (offsets(&events), numbers(&events)),
        (vec![3, 4, 5, 6], vec![3, 4, 5, 6])
    );
    assert_eq!(offsets(&stream.read_since(1, 2).await.unwrap()), [3, 4]);
    assert_eq!(stream.trim_to(2).await.unwrap(), 0);
    assert_eq!(stream.trim_to(4).await.unwrap(), 2);
    assert_eq!(offsets(&read_all(&store, "stream").await), [5, 6]);
    assert_eq!(stream.publish(&7).await.unwrap(), 7);
}

/// A trim to an offset before the first event deletes nothing.
// Guarantees: M6
pub(super) async fn a_trim_before_the_first_event_deletes_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    for up_to in [0, -1, i64::MIN] {
        assert_eq!(stream.trim_to(up_to).await.unwrap(), 0);
    }
    assert_eq!(offsets(&read_all(&store, "stream").await), [1]);
}

/// A trim to an offset beyond the last event deletes all existing events, and no later one.
// Guarantees: M6
pub(super) async fn a_trim_beyond_the_last_event_deletes_existing_events_only<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.clone().typed().each(&[1, 2]).send().await.unwrap();
    assert_eq!(stream.trim_to(i64::MAX).await.unwrap(), 2);
    assert!(read_all(&store, "stream").await.is_empty());
    assert_eq!(stream.publish(&3).await.unwrap(), 3);
    assert_eq!(offsets(&read_all(&store, "stream").await), [3]);
}

/// A trim commits in steps. Other writes can run between them, a dropped trim keeps its finished
/// steps, and a complete one returns the sum.
// Guarantees: M6
pub(super) async fn a_trim_commits_in_steps<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 2200).await;
    let mut trim = Box::pin(stream.trim_to(2150));
    let first = async || stream.read_since(0, 1).await.unwrap()[0].offset;
    while first().await == 1 {
        assert!(poll_immediate(&mut trim).await.is_none(), "one step");
    }
    assert_eq!(stream.publish(&2201).await.unwrap(), 2201);
    drop(trim);
    assert!((2..=2001).contains(&first().await));
    assert!(
        stream.trim_to(2149).await.unwrap() < 2149,
        "the finished steps stay"
    );
    while first().await < 2150 {
        // A step that was in progress when the call was dropped may commit later.
        stream.trim_to(2149).await.unwrap();
    }
    assert_eq!(read_all(&store, "stream").await.len(), 52);
    filled(&store, 2200).await;
    assert_eq!(stream.trim_to(i64::MAX).await.unwrap(), 52 + 2200);
}

/// A trim does not affect other streams.
// Guarantees: M6
pub(super) async fn a_trim_does_not_affect_other_streams<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in ["one", "other"] {
        store
            .stream(name)
            .unwrap()
            .typed()
            .each(&[1, 2])
            .send()
            .await
            .unwrap();
    }
    assert_eq!(store.stream("one").unwrap().trim_to(2).await.unwrap(), 2);
    assert_eq!(offsets(&read_all(&store, "other").await), [1, 2]);
}

/// An offset is never reused, not even after all events were trimmed and the process restarted.
// Guarantees: S3, M1, M6
pub(super) async fn offsets_are_not_reused_after_a_full_trim<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream
        .clone()
        .typed()
        .each(&[1, 2, 3])
        .send()
        .await
        .unwrap();
    assert_eq!(stream.trim_to(3).await.unwrap(), 3);
    assert_eq!(stream.publish(&4).await.unwrap(), 4);
    assert_eq!(stream.trim_to(4).await.unwrap(), 1);
    store.close().await;
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.publish(&5).await.unwrap(), 5);
    let offset = store
        .with_tx(async |tx| tx.publish_tx("stream", &6).await)
        .await;
    assert_eq!(offset.unwrap(), 6);
    assert_eq!(offsets(&read_all(&store, "stream").await), [5, 6]);
}

/// A trim does not change saved offsets, and reads continue after them.
// Guarantees: M6
pub(super) async fn a_trim_keeps_saved_offsets<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    stream.save_offset("behind", 1).await.unwrap();
    stream.save_offset("ahead", 4).await.unwrap();
    assert_eq!(stream.trim_to(3).await.unwrap(), 3);
    assert_eq!(stream.get_offset("behind").await.unwrap(), 1);
    assert_eq!(stream.get_offset("ahead").await.unwrap(), 4);
    assert_eq!(
        offsets(&stream.read_from_consumer("behind", 10).await.unwrap()),
        [4, 5]
    );
    assert_eq!(
        offsets(&stream.read_from_consumer("ahead", 10).await.unwrap()),
        [5]
    );
    stream.save_offset("behind", 2).await.unwrap();
    assert_eq!(stream.get_offset("behind").await.unwrap(), 2);
}

/// A trim wakes no receiver in any process.
// Guarantees: M6
pub(super) async fn a_trim_wakes_no_receiver<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let stream = store.stream("stream").unwrap();
    stream.clone().typed().each(&[1, 2]).send().await.unwrap();
    let queue = store.queue("stream", QueueOpts::default()).unwrap();
    let mut receivers = [
        stream.listen().await.unwrap(),
        other.stream("stream").unwrap().listen().await.unwrap(),
        store.listen("stream").await.unwrap(),
        queue.listen().await.unwrap(),
    ];
    assert_eq!(stream.trim_to(1).await.unwrap(), 1);
    tokio::time::sleep(h.quiet_period()).await;
    for wakes in &mut receivers {
        assert_eq!(wakes.try_recv().unwrap(), None);
    }
}
