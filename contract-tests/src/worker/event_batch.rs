use alkstore::Tx;
use alkstore::worker::{Failure, Received, ReceivedBatch};
use serde::de::IgnoredAny;

use super::*;
use crate::support::{count_rows, filled};

type Sizes = Arc<std::sync::Mutex<Vec<usize>>>;

async fn note_size<E: Engine>(
    _: &mut Tx<E>,
    batch: ReceivedBatch<Sizes>,
    events: Vec<IgnoredAny>,
) -> Result<Done, Failure> {
    batch.state.lock().unwrap().push(events.len());
    Ok(Done)
}

/// A batch is full where events are there, never waits to fill, and is bounded in bytes.
// Guarantees: K14
pub(super) async fn a_batch_takes_the_events_that_are_there<H: Harness>(h: &H) {
    let store = h.open().await;
    let (stream, sizes) = (filled(&store, 1203).await, Sizes::default());
    let worker = |n| {
        store
            .worker("w", Arc::clone(&sizes))
            .handle_tx(billing(&store).batches(n), note_size)
    };
    assert_invalid_argument(&error_of(worker(0).drain_now().await), "batch", 0);
    let running = Running::start(worker(600));
    processed(h, &store, 1203).await;
    let key = "k".repeat(1 << 20);
    stream.typed().each(&[0; 5]).key(&key).send().await.unwrap();
    processed(h, &store, 1208).await;
    assert_eq!(running.stop(h).await.done, 1208);
    assert_eq!(*sizes.lock().unwrap(), [600, 600, 3, 4, 1]);
}

async fn slow_then_stuck<E: Engine>(
    _: &mut Tx<E>,
    _: Received<()>,
    n: i64,
) -> Result<Done, Failure> {
    match n {
        2 => tokio::time::sleep(Duration::from_millis(250)).await,
        4 => std::future::pending().await,
        _ => {}
    }
    Ok(Done)
}

/// A batch commits after the slow event 2. The event 3 shares its transaction with one that never ends.
// Guarantees: K14
pub(super) async fn a_batch_of_events_is_bounded_in_time<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 4).await;
    let worker = store.worker("w", ()).grace(Duration::ZERO);
    let running = Running::start(worker.handle_tx(billing(&store).per_commit(9), slow_then_stuck));
    processed(h, &store, 2).await;
    tokio::time::sleep(h.quiet_period()).await;
    assert_eq!(stream.get_offset("billing").await.unwrap(), 2);
    running.stop(h).await;
}

async fn insert<H: Harness, S>(tx: &mut Tx<H::Engine>, _: S, n: i64) -> Result<Done, Failure> {
    H::insert_row(tx.connection(), &n.to_string()).await?;
    if n == 6 { Err("bad".into()) } else { Ok(Done) }
}

async fn insert_all<H: Harness>(
    tx: &mut Tx<H::Engine>,
    _: ReceivedBatch<()>,
    events: Vec<i64>,
) -> Result<Done, Failure> {
    for n in events {
        insert::<H, ()>(tx, (), n).await?;
    }
    Ok(Done)
}

/// The neighbours of a bad event keep their only attempt.
// Guarantees: K14
pub(super) async fn only_the_bad_event_of_a_batch_counts_an_attempt<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 12).await;
    let running = Running::start(
        store
            .worker("w", ())
            .handle_tx(skipping(&store, 1).per_commit(4), insert::<H, _>),
    );
    processed(h, &store, 12).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.retried, summary.dead), (11, 0, 1));
    assert_eq!(count_rows::<H>(&store).await, 11);
}

/// A handler of whole batches gets single events after a failure, also in a drain.
// Guarantees: K14
pub(super) async fn a_failed_set_of_events_is_split<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 12).await;
    let summary = store
        .worker("w", ())
        .handle_tx(skipping(&store, 2).batches(4), insert_all::<H>)
        .drain_now()
        .await
        .unwrap();
    assert_eq!((summary.done, summary.retried, summary.dead), (11, 1, 1));
    assert_eq!(count_rows::<H>(&store).await, 11);
}
