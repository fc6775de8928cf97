//! Overhead of a store around its engine: allocations of a call, and memory of a receiver.

#![forbid(unsafe_code)]
#![allow(clippy::expect_used, reason = "a test panics if it cannot start")]

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use alkstore::{Engine, EnqueueOpts, QueueOpts, Store};
use alkstore_benches::NoopEngine;
use alkstore_sqlite::Sqlite;
use allocation_counter::measure;

/// Number of channel receivers, and of stream subscriptions.
const RECEIVERS: usize = 10_000;

/// Counts the allocations of one call on the no-op engine, after a first call as warm-up.
macro_rules! allocations {
    ($call:expr) => {{
        let call = || match pin!($call).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => drop(result.expect("the call succeeds")),
            Poll::Pending => unreachable!("the engine never waits"),
        };
        call();
        measure(call).count_total
    }};
}

/// Counts the allocations of an enqueue, a claim, a publish, a read and a notify.
fn hot_paths<E: Engine>(store: &Store<E>) -> [u64; 5] {
    let queue = store.queue("mail", QueueOpts::default()).expect("a queue");
    let stream = store.stream("users").expect("a stream");
    [
        allocations!(queue.enqueue("x", EnqueueOpts::default())),
        allocations!(queue.claim_one("worker")),
        allocations!(stream.publish("x")),
        allocations!(stream.read_since(0, 10)),
        allocations!(store.notify("prices", "x")),
    ]
}

#[test]
fn a_call_allocates_its_encoded_payload_and_a_boxed_call_also_its_future() {
    let store = Store::new(NoopEngine::default());
    assert_eq!(hot_paths(&store), [1, 0, 1, 0, 1]);
    assert_eq!(hot_paths(&store.boxed()), [2, 1, 2, 1, 2]);
}

#[test]
fn the_builder_allocates_no_more_than_an_enqueue() {
    let store = Store::new(NoopEngine::default());
    let queue = store
        .queue("mail", QueueOpts::default())
        .expect("a queue")
        .typed();
    let stream = store.stream("users").expect("a stream").typed();
    assert_eq!(
        allocations!(queue.job(&"x").priority(1).delay(alkstore::HOUR).send()),
        1
    );
    assert_eq!(allocations!(stream.event(&"x").key("k").send()), 1);
}

#[tokio::test]
async fn a_waiting_receiver_uses_less_than_four_kilobytes() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("receivers.db");
    let path = path.to_str().expect("a path");
    let store = Store::<Sqlite>::open(path).await.expect("it opens");
    let before = store.listen("first").await.expect("a receiver");
    let mut receivers = Vec::with_capacity(RECEIVERS);
    let mut events = Vec::with_capacity(RECEIVERS);
    // The counter sees this thread only; everything here runs on it.
    let mut allocated = 0;
    for nth in 0..RECEIVERS {
        let stream = store.stream(&format!("stream-{nth}")).expect("a stream");
        let channel = format!("channel-{nth}");
        let counted = measure(|| {
            let waiting = async {
                events.push(stream.subscribe("consumer").await.expect("a receiver"));
                receivers.push(store.listen(&channel).await.expect("a receiver"));
            };
            let polled = pin!(waiting).poll(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_ready(), "the call had to wait");
        });
        allocated += counted.bytes_current;
        // Renews the budget that tokio gives a task, so that the next calls are ready at once.
        tokio::task::yield_now().await;
    }
    let each = allocated / i64::try_from(2 * RECEIVERS).expect("the number is small");
    assert!(each < 4096, "{each} bytes per receiver");
    drop(before);
}
