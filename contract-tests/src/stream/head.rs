//! The offset from which a follower sees only new events.

use alkstore::{Engine, Store, StreamDef};
use futures::StreamExt as _;

use crate::Harness;
use crate::support::{number, within};

const ACTIVITY: StreamDef<i64> = StreamDef::new("activity");

async fn append<E: Engine>(store: &Store<E>, n: i64) {
    let (stream, mut tx) = (store.stream_of(ACTIVITY), store.begin_tx().await.unwrap());
    stream.event(&n).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
}

// Guarantees: QD5
pub(super) async fn following_from_the_head_yields_only_new_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream_of(ACTIVITY);
    for neighbour in ["activit", "activity2"] {
        store.stream(neighbour).unwrap().publish(&0).await.unwrap();
    }
    assert_eq!(stream.head().await.unwrap(), 0);
    stream.publish(&1).await.unwrap();
    append(&store, 2).await;
    assert_eq!(stream.head().await.unwrap(), 2);
    stream.trim_to(2).await.unwrap();
    let mut events = stream.follow(stream.head().await.unwrap());
    append(&store, 3).await;
    let event = within(h, events.next()).await.unwrap().unwrap();
    assert_eq!((event.offset, number(&event)), (3, 3));
}

/// The open transaction has taken the offset that the appended event would get otherwise.
// Guarantees: QD5
pub(super) async fn the_head_neither_waits_for_nor_skips_an_open_publish<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream_of(ACTIVITY);
    stream.publish(&1).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("activity", &2).await.unwrap();
    if h.concurrent_writers() {
        within(h, append(&store, 3)).await;
    }
    let head = within(h, stream.head()).await.unwrap();
    tx.commit().await.unwrap();
    let event = within(h, stream.follow(head).next())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((head, number(&event)), (1, 2));
}
