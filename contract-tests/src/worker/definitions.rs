//! Queues and streams that are declared as constants.

use alkstore::worker::Failure;
use alkstore::{DAY, HOUR, MINUTE, QueueDef, SECOND, StreamDef};

use super::*;

const BILLS: QueueDef<i64> = QueueDef::new("bills");

async fn sent<E: Engine>(store: &Store<E>, queue: QueueDef<i64>) -> Job {
    let queue = store.queue_of(queue);
    job(&queue, queue.job(&1).send().await.unwrap()).await
}

// Guarantees: QD1
pub(super) async fn a_declared_queue_outlasts_a_mishap_of_a_day<H: Harness>(h: &H) {
    let store = h.open().await;
    let (bill, bills) = (sent(&store, BILLS).await, store.queue_of(BILLS));
    assert_eq!(bill.visibility_timeout_s, 60);

    let worker = store.worker("w", ());
    let worker = worker.handle(bills.slots(1), async |_, _| {
        Err::<(), _>(Failure::from("no such table"))
    });
    let mut waited_s = 0;
    while waited_s < DAY.as_secs() {
        assert_eq!(worker.drain_now().await.unwrap().retried, 1, "{waited_s} s");
        let failed = job(&bills, bill.id).await;
        let delay_s = failed.run_at - failed.errors.last().map_or(failed.run_at - 3600, |e| e.at);
        h.advance(delay_s);
        waited_s += delay_s.unsigned_abs();
    }
}

// Guarantees: QD1
pub(super) async fn a_declarations_last_retry_option_wins<H: Harness>(h: &H) {
    let store = h.open().await;
    for (queue, attempts) in [
        (BILLS, 58),
        (BILLS.max_attempts(3), 3),
        (BILLS.max_attempts(i64::MAX), i64::MAX),
        (BILLS.retry_for(DAY).max_attempts(3), 3),
        (BILLS.max_attempts(99).retry_for(HOUR), 12),
        (BILLS.retry_for(HOUR).backoff(MINUTE, MINUTE), 62),
    ] {
        assert_eq!(sent(&store, queue).await.max_attempts, attempts);
    }
    let custom = BILLS.lease(SECOND / 2).dead_letter_retention(HOUR);
    let job = sent(&store, custom.backoff(SECOND, MINUTE)).await;
    let retention_s = job.dead_letter_retention_s;
    assert_eq!((job.visibility_timeout_s, retention_s), (1, Some(3600)));
    assert_eq!((job.backoff_base_s, job.backoff_max_s), (1, Some(60)));
}

// Guarantees: QD1
pub(super) async fn declarations_share_the_data_of_named_handles<H: Harness>(h: &H) {
    const ACTIVITY: StreamDef<i64> = StreamDef::new("activity");
    let store = h.open().await;
    let bill = sent(&store, BILLS).await;
    let message = sent(&store, QueueDef::outbox("bills")).await;
    let queue = store.queue("bills", QueueOpts::default()).unwrap();
    let outbox = store.outbox("bills").unwrap();
    assert_eq!(queue.get_job(bill.id).await.unwrap(), Some(bill));
    assert_eq!(queue.get_job(message.id).await.unwrap(), None);
    assert_eq!(outbox.get_job(message.id).await.unwrap(), Some(message));

    store.stream_of(ACTIVITY).event(&7).send().await.unwrap();
    let events = crate::support::read_all(&store, "activity").await;
    assert_eq!(crate::support::numbers(&events), [7]);
}

// Guarantees: QD1
pub(super) async fn death_notices_have_a_declared_queues_defaults<H: Harness>(h: &H) {
    let store = h.open().await;
    let worker = store.worker("w", ());
    let worker = worker.handle(jobs(&store).deaths(), async |_, _| Ok(()));
    worker.drain_now().await.unwrap();
    let notices = store.death_notices().await.unwrap().remove(0).settings;
    assert_eq!(
        (notices.max_attempts, notices.visibility_timeout_s),
        (58, 60)
    );
}
