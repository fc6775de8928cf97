use alkstore::engine::{Scope, Streams as _};

use super::*;
use crate::support::{assert_invalid_argument, filled, within};

/// A rewind moves one consumer, never forwards, and leaves it listed. Saves stay monotone.
// Guarantees: KC6
pub(super) async fn a_rewind_moves_one_offset_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let (stream, other) = (filled(&store, 5).await, store.stream("other").unwrap());
    for (stream, consumer) in [(&stream, "a"), (&stream, "b"), (&other, "a")] {
        stream.save_offset(consumer, 5).await.unwrap();
    }
    assert!(stream.rewind("a", 2).await.unwrap());
    for (consumer, offset) in [("a", 2), ("a", 3), ("a", i64::MAX), ("unknown", 0)] {
        assert!(!stream.rewind(consumer, offset).await.unwrap());
    }
    assert!(!stream.save_offset("a", 1).await.unwrap());
    assert_eq!(
        offsets(&stream.read_from_consumer("a", 9).await.unwrap()),
        [3, 4, 5]
    );
    assert!(stream.rewind("a", 0).await.unwrap());
    let listed = stream.consumers("", 9).await.unwrap();
    let listed = listed.iter().map(|one| (&*one.consumer, one.offset));
    assert_eq!(Vec::from_iter(listed), [("a", 0), ("b", 5)]);
    assert_eq!(other.get_offset("a").await.unwrap(), 5);
    assert_invalid_argument(&refused(stream.rewind("a", -1)), "offset", -1);
    assert!(matches!(
        refused(stream.rewind(" ", 0)),
        Error::InvalidName { .. }
    ));
}

/// Attempts from before a rewind count for no event, not even for the one that had them.
// Guarantees: KC6
pub(super) async fn a_rewind_resets_attempts<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    stream.save_offset("a", 2).await.unwrap();
    let saved = store
        .engine()
        .save_attempts(Scope::AutoCommit, "stream", "a", 7);
    saved.await.unwrap();
    assert!(stream.rewind("a", 1).await.unwrap());
    assert_eq!(stream.consumers("", 9).await.unwrap()[0].attempts, 0);
    stream.save_offset("a", 2).await.unwrap();
    assert_eq!(stream.consumers("", 9).await.unwrap()[0].attempts, 0);
}

/// A rewind beside the transaction that saves the first offset of a consumer comes before or after it.
// Guarantees: KC6
pub(super) async fn a_rewind_meets_the_first_save<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.save_offset_tx(stream.name(), "a", 5).await.unwrap());
    let own = stream.clone();
    let rewind = tokio::spawn(async move { own.rewind("a", 2).await });
    tokio::time::sleep(h.quiet_period()).await;
    tx.commit().await.unwrap();
    let has_moved = within(h, rewind).await.unwrap().unwrap();
    let offset = stream.get_offset("a").await.unwrap();
    assert_eq!(offset, if has_moved { 2 } else { 5 });
}
