use std::panic::AssertUnwindSafe;

use alkstore::testing::{
    assert_enqueued, assert_enqueued_tx, assert_published, assert_published_tx, refute_enqueued,
    refute_enqueued_tx,
};
use alkstore::worker::{Failure, Received};
use alkstore::{ScheduleOpts, Tx};
use futures::FutureExt;

use super::*;
use crate::support::filled;

/// A drain runs all jobs that are ready, those that they enqueue included, and no others.
// Guarantees: K8
pub(super) async fn a_drained_worker_has_nothing_left<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..3).await;
    let later = queue.job(&9).delay(alkstore::HOUR).send().await.unwrap();
    let next: TypedQueue<_, i64> = store.queue("next", QueueOpts::default()).unwrap().typed();
    let worker = store.worker("w", next.clone());
    let worker = worker.handle(next.slots(1), async |_, _| Ok(Done));
    let worker = worker.handle(queue.slots(2), async |attempt, n| {
        attempt.state.job(&n).send().await?;
        Ok(Done)
    });
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 6);
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 0);
    for id in ids {
        assert_eq!(queue.get_job(id).await.unwrap(), None);
    }
    assert_eq!(job(&queue, later).await.state, JobState::Pending);
}

/// A drain through time follows delays, retries, lapsed claims and schedules, and moves the clock by
/// the whole time.
// Guarantees: K8
pub(super) async fn a_worker_is_drained_through_time<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, [1]).await;
    assert!(queue.claim_one("crashed").await.unwrap().is_some());
    put(&queue, [2]).await;
    queue
        .job(&3)
        .delay(Duration::from_secs(5000))
        .send()
        .await
        .unwrap();
    let opts = ScheduleOpts::default();
    store
        .schedule("tick", "@every 1h", "work", &4, opts)
        .await
        .unwrap();
    let worker = store.worker("w", ()).schedules();
    let worker = worker.handle(queue.slots(1), async |attempt, n| {
        match (n, attempt.attempts) {
            (2, 1 | 2) => Err("not yet".into()),
            _ => Ok(Done),
        }
    });
    let (clock, time) = (h.clock(), Duration::from_secs(10_000));
    let summary = within(h, worker.drain_for(&clock, time)).await.unwrap();
    assert_eq!((summary.done, summary.retried), (1 + 1 + 1 + 2, 2));
    assert_eq!(clock.offset().load(Ordering::SeqCst), 10_000);
}

/// A drain runs the jobs that a consumer enqueued before an event that fails. That event is tried once.
// Guarantees: K8
pub(super) async fn a_drain_tries_a_failing_event_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let attempts = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&attempts));
    let worker = worker.handle(jobs(&store).slots(usize::MAX), async |_, _| Ok(Done));
    let worker = worker.handle_tx(stream.clone().typed().consumer("c"), enqueue_once::<H>);
    let summary = within(h, worker.drain_now()).await.unwrap();
    assert_eq!((summary.done, summary.retried), (2, 1));
    assert_eq!(attempts.load(Ordering::SeqCst), 2);
    let error = within(
        h,
        store
            .worker("w", ())
            .handle_tx(stream.typed().consumer("c").stop_after(0), ignore::<H>)
            .drain_now(),
    )
    .await;
    assert_invalid_argument(&error_of(error), "max_attempts", 0);
}

async fn ignore<H: Harness>(
    _tx: &mut Tx<H::Engine>,
    _event: Received<()>,
    _n: i64,
) -> Result<Done, Failure> {
    Ok(Done)
}

async fn enqueue_once<H: Harness>(
    tx: &mut Tx<H::Engine>,
    event: Received<Arc<AtomicUsize>>,
    n: i64,
) -> Result<Done, Failure> {
    if event.state.fetch_add(1, Ordering::SeqCst) > 0 {
        return Err("only one".into());
    }
    tx.enqueue_tx("work", EnqueueOpts::default(), &n).await?;
    Ok(Done)
}

/// The assertions find live jobs and events by their payloads, also in an open transaction.
// Guarantees: K8
pub(super) async fn an_assertion_finds_jobs_and_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..3).await;
    let stream = filled(&store, 3).await;
    assert_eq!(assert_enqueued(&queue, |n| *n == 1).await.id, ids[1]);
    refute_enqueued(&queue, |n| *n == 3).await;
    assert_eq!(assert_published(&stream, |n: &i64| *n == 2).await.offset, 2);
    let mut tx = store.begin_tx().await.unwrap();
    queue.job(&3).send_tx(&mut tx).await.unwrap();
    tx.publish_tx("stream", &4).await.unwrap();
    assert_enqueued_tx(&mut tx, &queue, |n| *n == 3).await;
    refute_enqueued_tx(&mut tx, &queue, |n| *n == 4).await;
    assert_published_tx(&mut tx, "stream", |n: &i64| *n == 4).await;
    let opts = EnqueueOpts::default();
    tx.outbox_enqueue_tx("letters", opts, &5).await.unwrap();
    let letters = store.outbox("letters").unwrap().queue().clone().typed();
    assert_enqueued_tx(&mut tx, &letters, |n: &i64| *n == 5).await;
    tx.rollback().await.unwrap();
    refute_enqueued(&queue, |n| *n == 3).await;
}

/// A failed assertion shows the payloads that are there.
// Guarantees: K8
pub(super) async fn an_assertion_shows_what_is_there<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, [123_456]).await;
    let failed = AssertUnwindSafe(assert_enqueued(&queue, |n| *n == 1)).catch_unwind();
    let text = failed.await.expect_err("no job matches");
    let text = text.downcast_ref::<String>().expect("it has a text");
    assert!(
        text.contains("123456") && text.contains("drain.rs"),
        "{text}"
    );
}
