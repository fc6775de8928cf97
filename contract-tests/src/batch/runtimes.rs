use std::sync::atomic::{AtomicI64, Ordering};

use alkstore::{Engine, EnqueueOpts, Queue, QueueOpts, Store};
use futures::future::{join_all, poll_immediate};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use super::work;
use crate::Harness;
use crate::run::current_thread;
use crate::support::{offsets, on_thread, read_all, within};

/// If the first waiting call belongs to a runtime that is dropped or no longer driven, the calls
/// behind it and later ones still end.
// Guarantees: B1
pub(super) async fn a_stopped_runtime_blocks_no_other_call<H: Harness>(h: &H) {
    let store = h.open().await;
    for (round, end) in [End::NotDriven, End::Dropped, End::DroppedInCall]
        .into_iter()
        .enumerate()
    {
        let mut tx = store.begin_tx().await.unwrap();
        let stream = store.stream(&format!("stream {round}")).unwrap();
        tx.publish_tx(&format!("stream {round}"), &0).await.unwrap();
        let (waits, first_waits) = oneshot::channel();
        let theirs = stream.clone();
        let first = tokio::spawn(on_thread(move || {
            let runtime = current_thread();
            let mut call = Box::pin(async move { theirs.publish(&1).await });
            runtime.block_on(async {
                assert!(poll_immediate(&mut call).await.is_none(), "it waits");
                waits.send(()).expect("the case goes on");
                if end != End::DroppedInCall {
                    call.await.unwrap();
                }
            });
            (end == End::NotDriven).then_some(runtime)
        }));
        first_waits.await.unwrap();
        let mut behind = Vec::new();
        for number in 2..5 {
            let theirs = stream.clone();
            let mut call = Box::pin(async move { theirs.publish(&number).await });
            assert!(poll_immediate(&mut call).await.is_none(), "it waits");
            behind.push(tokio::spawn(call));
        }
        tx.commit().await.unwrap();
        let runtime = within(h, first).await.unwrap();
        for call in within(h, join_all(behind)).await {
            call.unwrap().unwrap();
        }
        for number in 5..8 {
            within(h, stream.publish(&number)).await.unwrap();
        }
        on_thread(move || drop(runtime)).await;
        let found = offsets(&read_all(&store, &format!("stream {round}")).await);
        // A call that was dropped may have stored its event.
        assert!(found.len() == 8 || end == End::DroppedInCall && found.len() == 7);
        assert!(std::iter::zip(&found, 1..).all(|(offset, nth)| *offset == nth));
    }
}

/// The end of the runtime whose call waits first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The call ends, and the runtime is no longer driven.
    NotDriven,
    /// The call ends, and the runtime is dropped.
    Dropped,
    /// The runtime is dropped with its waiting call.
    DroppedInCall,
}

/// Many short-lived runtimes share a store, and each ends with a call in progress. Calls on live
/// runtimes neither fail nor hang.
// Guarantees: B1
pub(super) async fn calls_on_many_short_lived_runtimes_end<H: Harness>(h: &H) {
    const RUNTIMES: usize = 40;
    let store = h.open().await;
    let threads = (0..2).map(|_| {
        let queue = work(&store, QueueOpts::default());
        on_thread(move || {
            for _ in 0..RUNTIMES {
                let runtime = current_thread();
                runtime.spawn(enqueue_for_ever(queue.clone()));
                runtime.block_on(enqueue_some(&queue));
            }
        })
    });
    join_all(threads).await;
    within(h, enqueue_some(&work(&store, QueueOpts::default()))).await;
}

/// A runtime that is shut down in the background during its calls does not affect calls of other
/// runtimes.
// Guarantees: B1
pub(super) async fn a_runtime_shut_down_in_the_background_does_not_affect_others<H: Harness>(
    h: &H,
) {
    const RUNTIMES: usize = 25;
    let store = h.open().await;
    let queue = work(&store, QueueOpts::default());
    for _ in 0..RUNTIMES {
        let mut builder = Builder::new_multi_thread();
        let doomed = builder.worker_threads(2).enable_all().build().unwrap();
        for _ in 0..4 {
            doomed.spawn(enqueue_for_ever(queue.clone()));
        }
        let healthy: Vec<_> = (0..4)
            .map(|_| {
                let queue = queue.clone();
                tokio::spawn(async move { enqueue_some(&queue).await })
            })
            .collect();
        enqueue_some(&queue).await;
        doomed.shutdown_background();
        for call in join_all(healthy).await {
            call.unwrap();
        }
        enqueue_some(&queue).await;
    }
}

async fn enqueue_some<E: Engine>(queue: &Queue<E>) {
    for _ in 0..5 {
        let id = queue.enqueue(&(), EnqueueOpts::default()).await;
        id.expect("a call on a runtime that lives is done");
    }
}

/// Enqueues until the runtime ends, with a call in progress.
async fn enqueue_for_ever<E: Engine>(queue: Queue<E>) {
    while queue.enqueue(&(), EnqueueOpts::default()).await.is_ok() {
        tokio::task::yield_now().await;
    }
}

/// A transaction releases its locks if it is dropped on a runtime that is no longer driven, or
/// dropped with it.
// Guarantees: B1
pub(super) async fn a_transaction_dropped_on_a_stopped_runtime_releases_its_locks<H: Harness>(
    h: &H,
) {
    let store = h.open().await;
    let next_offset = AtomicI64::new(1);
    for keep in [true, false] {
        super::assert_soon(async || {
            let theirs = store.clone();
            let runtime = on_thread(move || {
                let runtime = current_thread();
                runtime.block_on(async {
                    let mut tx = theirs.begin_tx().await.unwrap();
                    tx.publish_tx("stream", &1).await.unwrap();
                });
                keep.then_some(runtime)
            })
            .await;
            let publish = publish(&store);
            let started = std::time::Instant::now();
            assert_eq!(
                within(h, publish).await,
                next_offset.fetch_add(1, Ordering::SeqCst)
            );
            let took = started.elapsed();
            on_thread(move || drop(runtime)).await;
            took
        })
        .await;
    }
}

async fn publish<E: Engine>(store: &Store<E>) -> i64 {
    store.stream("stream").unwrap().publish(&0).await.unwrap()
}

/// A transaction that began on one runtime commits on another while the first is not driven, or
/// fails and leaves nothing.
// Guarantees: B1
pub(super) async fn a_transaction_can_commit_on_another_runtime<H: Harness>(h: &H) {
    let store = h.open().await;
    let theirs = store.clone();
    let (runtime, tx) = on_thread(move || {
        let runtime = current_thread();
        let tx = runtime.block_on(async {
            let mut tx = theirs.begin_tx().await.unwrap();
            tx.publish_tx("stream", &1).await.unwrap();
            tx
        });
        (runtime, tx)
    })
    .await;
    let committed = within(h, tx.commit()).await.is_ok();
    on_thread(move || drop(runtime)).await;
    let next = within(h, publish(&store)).await;
    assert_eq!(next, if committed { 2 } else { 1 });
}
