use alkstore::Tx;
use alkstore::worker::{Failure, Received, SkippedEvent};

use super::*;
use crate::run::current_thread;
use crate::support::{filled, on_thread};

/// Cancels the token at the event 2, and never ends it.
async fn hang<E: Engine>(
    _: &mut Tx<E>,
    event: Received<StopToken>,
    n: i64,
) -> Result<Done, Failure> {
    if n == 2 {
        event.state.cancel();
        std::future::pending::<()>().await;
    }
    Ok(Done)
}

async fn slow<E: Engine>(_: &mut Tx<E>, _: Received<()>, _: i64) -> Result<Done, Failure> {
    tokio::time::sleep(Duration::from_millis(200)).await;
    Ok(Done)
}

/// Runs a consumer on a runtime that ends during the event 2, like a process.
async fn die<E: Engine>(store: &Store<E>, consumer: Consumer<E, i64>) {
    let reached = StopToken::new();
    let worker = store.worker("w", reached.clone());
    let worker = worker.handle_tx(consumer, hang);
    on_thread(move || {
        current_thread().block_on(async {
            tokio::spawn(worker.run(StopToken::new()));
            reached.cancelled().await;
        })
    })
    .await;
}

async fn stored_attempts<E: Engine>(store: &Store<E>) -> i64 {
    store.stats().await.unwrap().streams[0].consumers[0].attempts
}

/// The attempts at an event outlast the process and a copy. The first one is not stored, because it
/// follows another event.
// Guarantees: K10
pub(super) async fn an_event_that_ends_the_process_is_skipped<H: Harness>(h: &H) {
    let source = H::new().await;
    let (first, store) = (source.open().await, h.open().await);
    filled(&first, 3).await;
    for stored in 0..=3 {
        within(h, die(&first, skipping(&first, 3))).await;
        assert_eq!(stored_attempts(&first).await, stored);
    }
    first
        .copy_to(&store, "test")
        .await
        .unwrap()
        .finish(|_| ())
        .await
        .unwrap();
    let worker = store.worker("w", StopToken::new());
    let running = Running::start(worker.handle_tx(skipping(&store, 3), hang));
    processed(h, &store, 3).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (1, 1));
    let queue = store.queue("skipped", QueueOpts::default()).unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    let skipped: SkippedEvent = job.payload_as().unwrap();
    assert_eq!(skipped.offset, 2);
    assert!(skipped.error.contains("the process ended"), "{skipped:?}");
}

/// Stops in the middle of an event, a killed process and many instances that start together do not
/// use up its only attempt.
// Guarantees: K10
pub(super) async fn restarts_do_not_skip_a_healthy_event<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 2).await;
    for _ in 0..4 {
        let reached = StopToken::new();
        let worker = store.worker("w", reached.clone()).grace(Duration::ZERO);
        let running = Running::start(worker.handle_tx(skipping(&store, 1), hang));
        within(h, reached.cancelled()).await;
        running.stop(h).await;
        assert_eq!(stored_attempts(&store).await, 0);
    }
    within(h, die(&store, skipping(&store, 1))).await;
    let instances = [(); 8].map(|()| {
        let worker = store.worker("w", ());
        Running::start(worker.handle_tx(skipping(&store, 1), slow))
    });
    processed(h, &store, 2).await;
    let mut done = 0;
    for running in instances {
        done += running.stop(h).await.done;
    }
    assert_eq!(done, 1);
}

/// The first end of the process is in the middle of the second batch. Only its cause is skipped.
// Guarantees: K14
pub(super) async fn an_event_that_ends_the_process_in_a_batch_is_skipped_alone<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let consumer = || skipping(&store, 1).per_commit(4);
    stream
        .clone()
        .typed()
        .each(&[0, 0, 0, 0, 0, 0, 2, 0])
        .send()
        .await
        .unwrap();
    for saved in [4, 6, 6, 6, 6] {
        within(h, die(&store, consumer())).await;
        assert_eq!(stream.get_offset("billing").await.unwrap(), saved);
    }
    let running = Running::start(
        store
            .worker("w", StopToken::new())
            .handle_tx(consumer(), hang),
    );
    processed(h, &store, 8).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (1, 1));
}
