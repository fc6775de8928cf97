//! Consumers that share a name or a stream.

use alkstore::engine::{Scope, Streams as _};

use crate::Harness;

/// Advancing a consumer moves no other, even if they are at the same offset.
// Guarantees: K6, K9
pub(super) async fn advancing_a_consumer_moves_no_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let consumers = [
        ("orders", "billing", 2),
        ("orders", "mail", 1),
        ("refunds", "billing", 1),
    ];
    for (stream, consumer, _) in consumers {
        let stream = store.stream(stream).unwrap();
        stream.publish(&()).await.unwrap();
        stream.save_offset(consumer, 1).await.unwrap();
    }
    let (engine, mut tx) = (store.engine(), store.begin_tx().await.unwrap());
    let advanced = engine.advance_offset(Scope::InTx(tx.connection()), "orders", "billing", 1, 2);
    assert!(advanced.await.unwrap());
    tx.commit().await.unwrap();
    for (stream, consumer, expected) in consumers {
        let offset = engine
            .find_offset(Scope::AutoCommit, stream, consumer)
            .await;
        assert_eq!(offset.unwrap(), expected, "{consumer} of {stream}");
    }
}
