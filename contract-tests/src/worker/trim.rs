use alkstore::worker::TrimOpts;

use super::consumer::{Seen, note};
use super::*;
use crate::support::{filled, offsets, read_all};

fn newest(events: i64) -> TrimOpts {
    TrimOpts::default().max_events(events)
}

/// Trims, and returns the offsets that are left.
async fn left<E: Engine>(store: &Store<E>, opts: TrimOpts) -> Vec<i64> {
    let stream = store.stream("stream").unwrap();
    store
        .worker("w", ())
        .trim(&stream, opts)
        .drain_now()
        .await
        .unwrap();
    offsets(&read_all(store, "stream").await)
}

/// An event goes if it is beyond either limit. Appended events count, and those of other streams do not.
// Guarantees: KC8
pub(super) async fn a_worker_trims_by_age_or_number<H: Harness>(h: &H) {
    let (store, hour) = (h.open().await, Duration::from_secs(3600));
    store.stream("streak").unwrap().publish(&1).await.unwrap();
    assert!(left(&store, newest(0)).await.is_empty());
    let stream = filled(&store, 1500).await;
    h.advance(7200);
    stream.clone().typed().each(&[0; 2]).send().await.unwrap();
    assert_eq!(
        left(&store, newest(i64::MAX).max_age(Duration::MAX))
            .await
            .len(),
        1502
    );
    assert_eq!(left(&store, newest(1400).max_age(3 * hour)).await[0], 103);
    assert_eq!(left(&store, newest(1300).max_age(hour)).await, [1501, 1502]);
    let mut tx = store.begin_tx().await.unwrap();
    for n in 0..2 {
        store
            .stream("stream")
            .unwrap()
            .typed()
            .event(&n)
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    assert_eq!(left(&store, newest(1)).await, [1504]);
    assert_eq!(read_all(&store, "streak").await.len(), 1);
}

/// A trim waits for each listed consumer and for the worker's own, unless it is told otherwise.
// Guarantees: KC9
pub(super) async fn a_worker_trims_up_to_its_slowest_consumer<H: Harness>(h: &H) {
    let store = h.open().await;
    let (stream, mut tx) = (filled(&store, 5).await, store.begin_tx().await.unwrap());
    for n in 0..120 {
        tx.save_offset_tx("stream", &format!("fast {n}"), 4)
            .await
            .unwrap();
    }
    tx.save_offset_tx("stream", "slow", 2).await.unwrap();
    tx.save_offset_tx("unrelated", "slow", 1).await.unwrap();
    tx.commit().await.unwrap();
    let worker = store.worker("w", Seen::default()).trim(&stream, newest(0));
    assert_eq!(
        worker
            .handle_tx(stream.clone().typed().consumer("new"), note)
            .drain_now()
            .await
            .unwrap()
            .done,
        5
    );
    h.advance(60);
    let old = TrimOpts::default().max_age(Duration::from_secs(1));
    assert_eq!(left(&store, old).await, [3, 4, 5]);
    assert_eq!(left(&store, newest(1).past_consumers()).await, [5]);
}

/// A running worker trims again and again. It refuses options that cannot work.
// Guarantees: KC8
pub(super) async fn a_worker_trims_at_its_interval<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let worker = |opts| store.worker("w", ()).trim(&stream, opts);
    for opts in [
        TrimOpts::default(),
        newest(-1),
        newest(1).interval(Duration::ZERO),
    ] {
        let error = error_of(worker(opts).drain_now().await);
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }
    let running = Running::start(worker(newest(1).interval(Duration::from_millis(10))));
    for n in 4..=5 {
        stream.publish(&n).await.unwrap();
        eventually(h, async || {
            (offsets(&read_all(&store, "stream").await) == [n]).then_some(())
        })
        .await;
    }
    running.stop(h).await;
}
