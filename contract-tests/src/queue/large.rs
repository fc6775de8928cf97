//! Batches and workers at their limits.

use alkstore::{Error, OnConflict, QueueDef, QueueOpts, SignalOutcome, StopToken, StreamDef};

use crate::support::error_of;
use crate::{Harness, dials};

#[track_caller]
fn assert_names(error: &Error, limit: &str) {
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert!(error.to_string().contains(limit), "{error}");
}

/// Key 0 has a running job, key 1 a pending one, and key 2 none.
// Guarantees: Q18
pub(super) async fn a_batch_that_repeats_keys_acts_like_single_sends<H: Harness>(h: &H) {
    let store = h.open().await;
    let (numbers, key) = (Vec::from_iter(0..60), |n: &i64| (n % 3).to_string());
    let group = |n: &i64| if (20..40).contains(n) { "b" } else { "a" }.to_owned();
    for on_conflict in [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain] {
        let mut seen = Vec::new();
        for length in [1, numbers.len()] {
            let name = format!("{on_conflict:?} {length}");
            let queue = store
                .queue(&name, QueueOpts::default())
                .unwrap()
                .typed::<i64>();
            let earlier = queue.each(&[99, 100]).unique_by(key, on_conflict);
            earlier.send().await.unwrap();
            let running = queue.claim_one("w").await.unwrap().unwrap();
            let mut results = Vec::new();
            for batch in numbers.chunks(length) {
                let jobs = queue
                    .each(batch)
                    .group_by(group)
                    .unique_by(key, on_conflict);
                results.extend(jobs.send().await.unwrap());
            }
            assert!((results.iter().enumerate()).all(|(n, result)| result.id == results[n % 3].id));
            assert!(running.ack().await.unwrap());
            let claims = queue.claim_batch("w", 9).await.unwrap();
            let mut payloads = Vec::from_iter(claims.iter().map(|job| job.payload.clone()));
            payloads.sort();
            seen.push((
                Vec::from_iter(results.iter().map(|result| result.outcome)),
                payloads,
            ));
        }
        assert_eq!(seen[0], seen[1], "{on_conflict:?}");
    }
}

/// In quadratic time, this exceeds the engines' timeouts.
// Guarantees: Q18
pub(super) async fn a_large_batch_can_repeat_one_key<H: Harness>(h: &H) {
    let queue = h.open().await.queue_of(QueueDef::<i64>::new("work"));
    let numbers = Vec::from_iter(1..=50_000);
    let jobs = queue.each(&numbers).unique_by(|_| "k", OnConflict::Replace);
    let id = jobs.send().await.unwrap()[49_999].id;
    assert_eq!(queue.get_job(id).await.unwrap().unwrap().payload, b"50000");
}

// Guarantees: P7
pub(super) async fn an_endless_batch_is_refused<H: Harness>(h: &H) {
    let (store, payloads) = (h.open().await, [(); 10_000_001]);
    let (queue, stream) = (
        store.queue_of(QueueDef::new("q")),
        store.stream_of(StreamDef::new("s")),
    );
    assert_names(&error_of(queue.each(&payloads).send().await), "ten million");
    assert_names(
        &error_of(stream.each(&payloads).send().await),
        "ten million",
    );
}

// Guarantees: P7
pub(super) async fn a_worker_with_too_many_queues_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut worker = store.worker("w", ());
    for n in 0..=10_000 {
        let queue = store.queue(&n.to_string(), QueueOpts::default()).unwrap();
        worker = worker.handle(queue.typed().slots(1), async |_, ()| Ok(()));
    }
    assert_names(
        &error_of(worker.run_until_idle(StopToken::new()).await),
        "10,000",
    );
}

// Guarantees: P7
pub(super) async fn a_workflow_with_too_many_signals_takes_no_more<H: Harness>(h: &H) {
    let queue = h.open().await.queue_of(QueueDef::<()>::new("work"));
    let workflow = queue.workflow(queue.job(&()).send().await.unwrap());
    let signal = async || workflow.signal_untyped("tick", &()).await;
    for _ in 0..dials::size(10, 100_000) {
        assert_eq!(signal().await.unwrap(), SignalOutcome::Live);
    }
    if dials::is_small() {
        return;
    }
    let mut extra = 0;
    while signal().await.is_ok() {
        extra += 1;
        assert!(extra < 20_000);
    }
    assert_names(&error_of(signal().await), "100,000");
}
