use alkstore::worker::AttemptResult;
use futures::future::BoxFuture;
use serde::{Deserialize, Deserializer};

use super::*;

/// Waits until the last of three jobs has failed, and asserts that the others are done.
async fn assert_last_panicked<H: Harness, S: Clone + Send + Sync + 'static>(
    h: &H,
    queue: &TypedQueue<H::Engine, i64>,
    worker: Worker<H::Engine, S>,
) {
    let ids = put(queue, 0..3).await;
    let running = Running::start(worker);
    all_ended(h, queue, &ids[..2]).await;
    let error = eventually(h, async || job(queue, ids[2]).await.last_error).await;
    let is_panic = error.starts_with("the handler panicked") && error.contains("two");
    assert!(is_panic, "{error}");
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.retried), (2, 1));
    queue.cancel(ids[2]).await.unwrap();
}

/// A panic in any code of the application fails the attempt at its job, with the text of the panic.
// Guarantees: K2
pub(super) async fn a_panic_fails_one_attempt<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let worker = || {
        store
            .worker("w", ())
            .handle(queue.slots(1), async |_, _: i64| Ok(Done))
    };
    let wrapped = worker().around(|job, attempt: BoxFuture<'static, AttemptResult>| {
        assert_ne!(job.payload, b"2", "two");
        attempt
    });
    assert_last_panicked(h, &queue, wrapped).await;
    let count = AtomicUsize::new(0);
    let prepared = worker().prepare_span(move |_, _, _| {
        assert_ne!(count.fetch_add(1, Ordering::SeqCst), 2, "two");
    });
    assert_last_panicked(h, &queue, prepared).await;
}

/// A number whose decoding panics for 2.
struct Picky;

impl<'de> Deserialize<'de> for Picky {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        assert_ne!(i64::deserialize(deserializer)?, 2, "two");
        Ok(Self)
    }
}

// Guarantees: K1
pub(super) async fn a_panic_of_a_payload_fails_one_job_of_a_batch<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.typed::<Picky>().batches(3), async |_, payloads| {
        Ok(vec![Outcome::Done; payloads.len()])
    });
    assert_last_panicked(h, &jobs_with_long_backoff(&store), worker).await;
}

/// A failed assertion must fail the test, even if the worker recovers from it.
// Guarantees: K8
pub(super) async fn a_drain_returns_a_handlers_panic<H: Harness>(h: &H) {
    let store = h.open().await;
    for how in ["job", "batch", "event", "wrapped", "spawned"] {
        let queue = store.queue(how, QueueOpts::default()).unwrap().typed();
        let events = store.stream(how).unwrap().typed::<i64>();
        put(&queue, [1, 2]).await;
        events.event(&2).send().await.unwrap();
        let check = async |number: i64| {
            assert_ne!(number, 2, "two");
            Ok(Done)
        };
        let worker = store.worker("w", ());
        let worker = match how {
            // The jobs succeed when they are rerun alone.
            "batch" => worker.handle(queue.batches(2), async |_, numbers| {
                assert_ne!(numbers.len(), 2, "two");
                Ok(Done)
            }),
            "spawned" => worker.handle(queue.slots(1), async |_, number| {
                tokio::task::spawn_blocking(move || assert_ne!(number, 2, "two")).await?;
                Ok(Done)
            }),
            "event" => worker.handle(events.consumer("c"), move |_, number| check(number)),
            _ => worker.handle(queue.slots(1), move |_, number| check(number)),
        };
        let worker = match how {
            "wrapped" => worker.around(async |_, attempt| attempt.await.or(Ok(Outcome::Done))),
            _ => worker,
        };
        let error = worker.drain_now().await.expect_err(how).to_string();
        let is_panic = error.starts_with("a handler panicked") && error.contains("two");
        assert!(is_panic, "{how}: {error}");
        if how != "event" {
            let later = worker.drain_now().await.unwrap();
            assert_eq!(later.done, 0, "the first drain must finish its work");
        }
    }
}
