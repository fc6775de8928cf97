//! Consumers and the offsets that they save.

use alkstore::Error;

use crate::Harness;
use crate::support::{numbers, offsets, race_with_commit, within};

/// `read_from_consumer` returns the events after the saved offset, and saves nothing.
// Guarantees: M4, M5
pub(super) async fn read_from_consumer_starts_after_the_saved_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream
        .clone()
        .typed()
        .each(&[1, 2, 3])
        .send()
        .await
        .unwrap();
    for (saved, expected) in [(0, [1, 2].as_slice()), (1, &[2, 3]), (2, &[3]), (3, &[])] {
        stream.save_offset("consumer", saved).await.unwrap();
        for _ in 0..2 {
            let events = stream.read_from_consumer("consumer", 2).await.unwrap();
            assert_eq!(numbers(&events), expected, "from {saved}");
        }
        assert_eq!(stream.get_offset("consumer").await.unwrap(), saved);
    }
}

/// The offset of a consumer that has never saved one is 0.
// Guarantees: M5
pub(super) async fn the_offset_of_a_new_consumer_is_zero<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    stream.save_offset("another", 1).await.unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
}

/// A save ignores an offset that is not greater than the saved one, and returns whether the offset
/// has moved.
// Guarantees: M5
pub(super) async fn a_saved_offset_never_goes_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let mut before = 0;
    for (save, then) in [
        (5, 5),
        (3, 5),
        (5, 5),
        (0, 5),
        (-1, 5),
        (6, 6),
        (i64::MIN, 6),
    ] {
        let moved = stream.save_offset("consumer", save).await.unwrap();
        assert_eq!(moved, then > before, "save of {save}");
        before = then;
        assert_eq!(
            stream.get_offset("consumer").await.unwrap(),
            then,
            "wrong offset after saving {save}"
        );
    }
}

/// A save of an offset below one changes nothing, for a new consumer too.
// Guarantees: M5
pub(super) async fn saving_an_offset_below_one_changes_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    for save in [0, -1, i64::MIN] {
        assert!(!stream.save_offset("consumer", save).await.unwrap());
        assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
        let events = stream.read_from_consumer("consumer", 10).await.unwrap();
        assert_eq!(offsets(&events), [1]);
    }
}

/// An offset beyond the last event is saved as given: the consumer does not get events up to it.
// Guarantees: M5
pub(super) async fn an_offset_beyond_the_last_event_can_be_saved<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.save_offset("consumer", 2).await.unwrap();
    stream
        .clone()
        .typed()
        .each(&[1, 2, 3])
        .send()
        .await
        .unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 2);
    let events = stream.read_from_consumer("consumer", 10).await.unwrap();
    assert_eq!(offsets(&events), [3]);
    stream.save_offset("consumer", i64::MAX).await.unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), i64::MAX);
}

/// Each consumer of each stream has its own offset, the same in every process.
// Guarantees: M5
pub(super) async fn consumers_do_not_share_offsets<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    store
        .stream("one")
        .unwrap()
        .save_offset("a", 1)
        .await
        .unwrap();
    store
        .stream("one")
        .unwrap()
        .save_offset("b", 2)
        .await
        .unwrap();
    store
        .stream("two")
        .unwrap()
        .save_offset("a", 3)
        .await
        .unwrap();
    for (stream, consumer, saved) in [("one", "a", 1), ("one", "b", 2), ("two", "a", 3)] {
        let stream = other.stream(stream).unwrap();
        assert_eq!(stream.get_offset(consumer).await.unwrap(), saved);
    }
    assert_eq!(
        other.stream("two").unwrap().get_offset("b").await.unwrap(),
        0
    );
}

/// After concurrent saves the greatest offset is saved. A save that was rolled back does not
/// count.
// Guarantees: M5
pub(super) async fn concurrent_saves_keep_the_greatest_offset<H: Harness>(h: &H) {
    let mut tasks = Vec::new();
    for process in 0..4_i64 {
        let store = h.open().await;
        tasks.push(tokio::spawn(async move {
            for round in (0..8).rev().chain(0..8) {
                let offset = 1 + round * 4 + process;
                store
                    .stream("stream")?
                    .save_offset("consumer", offset)
                    .await?;
                let mut tx = store.begin_tx().await?;
                tx.save_offset_tx("stream", "consumer", 1000 + offset)
                    .await?;
                tx.rollback().await?;
                let save = async |tx: &mut alkstore::Tx<H::Engine>| {
                    tx.save_offset_tx("stream", "consumer", offset - 1).await
                };
                store.with_tx(save).await?;
            }
            Ok::<_, Error>(())
        }));
    }
    for task in tasks {
        within(h, task).await.unwrap().unwrap();
    }
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 32);
}

/// A save compares its offset with the saved one after it has locked the consumer, not before.
// Guarantees: M5
pub(super) async fn a_save_that_waits_for_a_greater_one_changes_nothing<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let stream = other.stream("stream").unwrap();
    stream.save_offset("known", 1).await.unwrap();
    for consumer in ["known", "new"] {
        let mut tx = store.begin_tx().await.unwrap();
        assert!(tx.save_offset_tx("stream", consumer, 9).await.unwrap());
        let moved = race_with_commit(h, tx, stream.save_offset(consumer, 5)).await;
        let saved = stream.get_offset(consumer).await.unwrap();
        assert_eq!(
            (moved.unwrap(), saved),
            (false, 9),
            "a lower save must not move a {consumer} consumer's offset"
        );
    }
}
