//! What listings show about the event that blocks a consumer.

use alkstore::engine::{JobError, Schedules as _, Scope, Streams as _};
use alkstore::worker::Failure;
use alkstore::{ConsumerFailure, HOUR, Stream};

use super::*;
use crate::support::filled;

async fn listed<E: Engine>(stream: &Stream<E>) -> Option<ConsumerFailure> {
    stream.consumers("", 9).await.unwrap().pop()?.failure
}

/// Waits until the listed failure has an error that starts with `error`.
async fn failed_with<H: Harness>(
    h: &H,
    stream: &Stream<H::Engine>,
    error: &str,
) -> ConsumerFailure {
    eventually(h, async || {
        let failure = listed(stream).await;
        failure.filter(|failure| failure.error.starts_with(error))
    })
    .await
}

/// Records a failure of the event after the offset `after`.
async fn record<E: Engine>(store: &Store<E>, after: i64) {
    let engine = store.engine();
    let recorded = engine.record_consumer_failure("stream", "billing", after, after + 1, "down");
    recorded.await.unwrap();
}

/// The attempts add up over restarts, but don't count towards a limit that is added later.
// Guarantees: M12
pub(super) async fn a_failing_event_is_listed_with_its_attempts_and_error<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    let start = |error: String| {
        let worker = store.worker("w", ());
        Running::start(
            worker.handle_tx(billing::<_, i64>(&store), async move |_, _, n| {
                if n == 2 {
                    return Err(Failure::from(error.clone()));
                }
                Ok(Done)
            }),
        )
    };
    let now = async || store.engine().read_clock(Scope::AutoCommit).await.unwrap();

    h.advance(1000);
    let before = now().await;
    let running = start("first".to_owned());
    let first = failed_with(h, &stream, "first").await;
    running.stop(h).await;
    assert_eq!(first.event, 2);
    assert!((before..=now().await).contains(&first.since), "{first:?}");

    h.advance(1000);
    let running = start(format!("second\0{}", "é".repeat(JobError::MAX_CHARS)));
    let second = failed_with(h, &stream, "second\u{fffd}é").await;
    running.stop(h).await;
    assert_eq!((second.event, second.since), (2, first.since));
    assert_eq!(second.error.chars().count(), JobError::MAX_CHARS);
    assert!(second.attempts > first.attempts, "{second:?}");
    let stats = store.stats().await.unwrap();
    let consumer = &stats.streams[0].consumers[0];
    assert_eq!(consumer.failure.as_ref().unwrap().error, second.error);
    assert_eq!(consumer.attempts, 0);
    assert!(consumer.attempts_so_far() >= second.attempts);

    let target = H::new().await;
    let copy = target.open().await;
    let copying = store.copy_to(&copy, "test").await.unwrap();
    copying.finish(|_| ()).await.unwrap();
    assert_eq!(listed(&copy.stream("stream").unwrap()).await, None);

    // Bring the count to at least three, at which stored attempts would make the worker skip the event.
    record(&store, 1).await;
    let worker = store.worker("w", ());
    let fixed = worker.handle_tx(skipping(&store, 1), async |_, _, _| Ok(Done));
    let running = Running::start(fixed);
    processed(h, &store, 3).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (2, 0));
    assert_eq!(listed(&stream).await, None);
}

/// The single retries find the event to blame. While a batch waits for those, its own error is listed.
// Guarantees: M12
pub(super) async fn a_failing_event_is_listed_for_batches<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 4).await;
    let start = |after: Duration| {
        let worker = store.worker("w", ());
        let consumer = billing::<_, i64>(&store).batches(4);
        Running::start(worker.handle_tx(consumer, async move |_, _, numbers| {
            if numbers.contains(&3) {
                let error = "down".into();
                return Ok(Outcome::Retry { after, error });
            }
            Ok(Outcome::Done)
        }))
    };
    let running = start(HOUR);
    let failure = failed_with(h, &stream, "events 1 to 4: down").await;
    running.stop(h).await;
    assert_eq!((failure.event, failure.attempts), (1, 1));

    let running = start(Duration::ZERO);
    let failure = failed_with(h, &stream, "down").await;
    running.stop(h).await;
    assert_eq!(failure.event, 3);
}

// Guarantees: M12
pub(super) async fn a_failing_event_is_not_listed_for_a_snooze<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&calls);
    let worker = store.worker("w", ());
    let running = Running::start(worker.handle(billing::<_, i64>(&store), async move |_, _| {
        seen.fetch_add(1, Ordering::SeqCst);
        Ok(Outcome::Snooze(Duration::from_millis(1)))
    }));
    eventually(h, async || (calls.load(Ordering::SeqCst) > 1).then_some(())).await;
    running.stop(h).await;
    assert_eq!(stream.consumers("", 9).await.unwrap()[0].failure, None);
}

// Guarantees: M12
pub(super) async fn a_failing_event_is_listed_only_at_its_offset<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 5).await;
    let counted = async || listed(&stream).await.map(|one| (one.event, one.attempts));
    let other = store.stream("other").unwrap().typed();
    other.each(&[1, 2]).send().await.unwrap();
    let neighbours = [(&stream, "audit"), (&*other, "billing")];
    for (stream, consumer) in neighbours {
        stream.save_offset(consumer, 1).await.unwrap();
        let engine = store.engine();
        let recorded = engine.record_consumer_failure(stream.name(), consumer, 1, 2, "down");
        recorded.await.unwrap();
    }
    stream.save_offset("billing", 1).await.unwrap();
    record(&store, 1).await;
    record(&store, 1).await;
    // An instance that has fallen behind changes nothing.
    record(&store, 0).await;
    assert_eq!(counted().await, Some((2, 2)));

    stream.save_offset("billing", 2).await.unwrap();
    assert_eq!(counted().await, None);
    record(&store, 2).await;
    assert!(!stream.rewind("billing", 2).await.unwrap());
    assert_eq!(counted().await, Some((3, 1)));

    stream.save_offset("billing", 3).await.unwrap();
    assert!(stream.rewind("billing", 2).await.unwrap());
    assert_eq!(counted().await, None);

    record(&store, 2).await;
    assert!(stream.delete_consumer("billing").await.unwrap());
    record(&store, 2).await;
    stream.save_offset("billing", 2).await.unwrap();
    assert_eq!(counted().await, None);

    for (stream, consumer) in neighbours {
        let listed = stream.consumers("", 1).await.unwrap().remove(0);
        assert!(
            listed.failure.is_some(),
            "{consumer} of {} lost its failure",
            stream.name()
        );
    }
}

// Guarantees: M12
pub(super) async fn a_failing_event_is_recorded_while_its_offset_is_locked<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let (store, other) = (h.open().await, h.open().await);
    let stream = filled(&store, 2).await;
    stream.save_offset("billing", 1).await.unwrap();
    let mut tx = other.begin_tx().await.unwrap();
    assert!(tx.save_offset_tx("stream", "billing", 2).await.unwrap());
    within(h, record(&store, 1)).await;
    tx.rollback().await.unwrap();
    assert_eq!(listed(&stream).await.unwrap().event, 2);
}
