use alkstore::testing::assert_published_tx;
use alkstore::{Engine, Store};

use super::*;
use crate::support::{number, within};

async fn append<E: Engine>(store: &Store<E>, stream: &str, n: i64) {
    let mut tx = store.begin_tx().await.unwrap();
    store
        .stream(stream)
        .unwrap()
        .typed()
        .event(&n)
        .send_tx(&mut tx)
        .await
        .unwrap();
    tx.commit().await.unwrap();
}

/// An appended event has its key and headers, and reaches a subscriber. A rollback leaves no gap.
// Guarantees: M10
pub(super) async fn an_appended_event_is_published_by_its_commit<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut wakes = other.stream("s").unwrap().listen().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let stream = store.stream("s").unwrap().typed();
    let error = refused(stream.event(&0).key("").send_tx(&mut tx));
    assert!(matches!(error, Error::InvalidName { .. }));
    stream.event(&0).send_tx(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    let (mut tx, headers) = (
        store.begin_tx().await.unwrap(),
        Headers::from_iter([("a", "b")]),
    );
    let event = stream.event(&7).key("k").header("a", "b");
    event.send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    within(h, wakes.recv()).await.unwrap();
    store.close().await;
    let mut events = other.stream("s").unwrap().subscribe("c").await.unwrap();
    let event = events.try_recv().await.unwrap().unwrap();
    assert_eq!(
        (event.offset, number(&event), event.key.as_deref()),
        (1, 7, Some("k"))
    );
    assert_eq!(event.headers, headers);
}

/// Appends and publishes that follow each other keep their order, also within a transaction.
// Guarantees: M10
pub(super) async fn appends_and_publishes_keep_their_order<H: Harness>(h: &H) {
    let store = h.open().await;
    append(&store, "s", 1).await;
    assert_eq!(store.stream("s").unwrap().publish(&2).await.unwrap(), 2);
    append(&store, "s", 3).await;
    let mut tx = store.begin_tx().await.unwrap();
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&4)
        .send_tx(&mut tx)
        .await
        .unwrap();
    assert_eq!(tx.publish_tx("s", &5).await.unwrap(), 5);
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&6)
        .send_tx(&mut tx)
        .await
        .unwrap();
    assert_eq!(
        assert_published_tx(&mut tx, "s", |n: &i64| *n == 6)
            .await
            .offset,
        6
    );
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&7)
        .send_tx(&mut tx)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    assert_eq!(numbers(&read_all(&store, "s").await), [1, 2, 3, 4, 5, 6, 7]);
}

/// Statistics, copies, trims and reads in transactions see an event that nobody has read.
// Guarantees: M10
pub(super) async fn every_reader_sees_appended_events<H: Harness>(h: &H) {
    let target = H::new().await;
    let (store, copy) = (h.open().await, target.open().await);
    let stream = store.stream("s").unwrap();
    append(&store, "s", 1).await;
    append(&store, "s", 2).await;
    stream.save_offset("c", 1).await.unwrap();
    let stats = store.stats().await.unwrap().streams.remove(0);
    assert_eq!(
        (stats.head, stats.first, stats.consumers[0].lag),
        (2, Some(1), 1)
    );
    store
        .copy_to(&copy, "test")
        .await
        .unwrap()
        .finish(|_| ())
        .await
        .unwrap();
    assert_eq!(numbers(&read_all(&copy, "s").await), [1, 2]);
    append(&store, "s", 3).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert_eq!(
        numbers(&tx.read_from_consumer_tx("s", "c", 9).await.unwrap()),
        [2, 3]
    );
    tx.rollback().await.unwrap();
    append(&store, "s", 4).await;
    assert_eq!(stream.trim_to(4).await.unwrap(), 4);
}

/// An open append holds up no append, publish or read, and is not lost behind many later events.
// Guarantees: M11
pub(super) async fn an_open_append_holds_up_nobody<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let (store, other) = (h.open().await, h.open().await);
    let mut slow = store.begin_tx().await.unwrap();
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&211)
        .send_tx(&mut slow)
        .await
        .unwrap();
    for last in [70, 140, 210] {
        let mut tx = other.begin_tx().await.unwrap();
        for n in last - 69..last {
            store
                .stream("s")
                .unwrap()
                .typed()
                .event(&n)
                .send_tx(&mut tx)
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();
        assert_eq!(
            other.stream("s").unwrap().publish(&last).await.unwrap(),
            last
        );
    }
    assert_eq!(read_all(&other, "s").await.len(), 210);
    store
        .stream("s")
        .unwrap()
        .typed()
        .event(&212)
        .send_tx(&mut slow)
        .await
        .unwrap();
    slow.commit().await.unwrap();
    assert_eq!(
        numbers(&read_all(&other, "s").await),
        Vec::from_iter(1..=212)
    );
}
