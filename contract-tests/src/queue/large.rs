//! Batches and workers at their limits.

use alkstore::{
    EnqueueOutcome, Error, HOUR, OnConflict, QueueDef, QueueOpts, SignalOutcome, StopToken,
    StreamDef,
};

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

/// Key 0 has a running job, key 1 a pending one, and key 2 a reservation.
// Guarantees: Q17, Q18
pub(super) async fn a_batch_of_distinct_keys_acts_like_single_sends<H: Harness>(h: &H) {
    let store = h.open().await;
    let (numbers, key) = (Vec::from_iter(0..60), |n: &i64| (n % 100).to_string());
    for on_conflict in [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain] {
        let mut seen = Vec::new();
        for length in [1, numbers.len()] {
            let queue = store.queue(&format!("{on_conflict:?} {length}"), QueueOpts::default());
            let queue = queue.unwrap().typed::<i64>();
            let send = async |batch: &[i64]| {
                let jobs = queue.each(batch).header("tenant", "acme").priority(3);
                let jobs = jobs.unique_by(key, on_conflict).unique_for(HOUR);
                jobs.send().await.unwrap()
            };
            send(&[102]).await;
            let done = queue.claim_one("w").await.unwrap().unwrap();
            assert!(done.ack().await.unwrap());
            send(&[100]).await;
            let running = queue.claim_one("w").await.unwrap().unwrap();
            send(&[101]).await;

            let mut results = Vec::new();
            for batch in numbers.chunks(length) {
                results.extend(send(batch).await);
            }
            for (n, result) in results.iter().enumerate().skip(3) {
                let job = queue.get_job(result.id).await.unwrap().unwrap();
                assert_eq!(job.unique_key, Some(n.to_string()));
                assert_eq!((job.priority, job.headers.get("tenant")), (3, Some("acme")));
            }
            assert!(running.ack().await.unwrap());
            let claims = queue.claim_batch("w", 99).await.unwrap();
            let mut payloads = Vec::from_iter(claims.iter().map(|job| job.payload.clone()));
            payloads.sort();
            queue.ack_batch(&claims).await.unwrap();
            results.extend(send(&numbers).await);
            let outcomes = Vec::from_iter(results.iter().map(|result| result.outcome));
            seen.push((outcomes, payloads));
        }
        assert_eq!(seen[0], seen[1], "{on_conflict:?}");
    }
}

// Guarantees: Q17
pub(super) async fn overlapping_batches_store_one_job_for_each_key<H: Harness>(h: &H) {
    let queue = h.open().await.queue_of(QueueDef::<i64>::new("work"));
    let batches = [0, 50, 100, 150].map(|first| Vec::from_iter((first..first + 100).rev()));
    let sends = (batches.iter()).map(|batch| {
        let jobs = queue.each(batch);
        jobs.unique_by(i64::to_string, OnConflict::Replace).send()
    });
    let results = futures::future::try_join_all(sends).await.unwrap().concat();
    let new = (results.iter()).filter(|result| result.outcome == EnqueueOutcome::New);
    assert_eq!(new.count(), 250);
    assert_eq!(queue.claim_batch("w", 999).await.unwrap().len(), 250);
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
