//! The effect of closing a store on its handles, and on other stores.

use alkstore::{
    Engine, EnqueueOpts, Error, EventReceiver, JobHandle, JobState, Lock, Queue, QueueOpts,
    ScheduleOpts, StopToken, Store, Stream,
};

use crate::Harness;
use crate::support::{
    count_rows, error_of, find_job, is_store_closed, number, numbers, read_all, within,
};

/// A store may be closed twice, concurrently and through a clone.
// Guarantees: S4
pub(super) async fn close_is_idempotent<H: Harness>(h: &H) {
    let store = h.open().await;
    let clone = store.clone();
    assert!(!store.is_closed());
    within(h, async { tokio::join!(store.close(), clone.close()) }).await;
    within(h, clone.close()).await;
    assert!(store.is_closed() && clone.is_closed());
    assert!(is_store_closed(&error_of(clone.begin_tx().await)));
}

/// Handles that were made before their store was closed.
pub(super) struct Handles<E: Engine> {
    pub(super) store: Store<E>,
    pub(super) stream: Stream<E>,
    pub(super) queue: Queue<E>,
    pub(super) jobs: Vec<JobHandle<E>>,
    pub(super) lock: Lock<E>,
    pub(super) events: EventReceiver<E>,
}

impl<E: Engine> Handles<E> {
    /// Makes handles of every kind, and closes their store.
    pub(super) async fn closed(store: Store<E>) -> Self {
        let stream = store.stream("stream").unwrap();
        stream.publish(&1).await.unwrap();
        let queue = store.queue("queue", QueueOpts::default()).unwrap();
        queue
            .clone()
            .typed()
            .each(&[1, 2, 3, 4, 5])
            .send()
            .await
            .unwrap();
        let jobs = queue.claim_batch("worker", 5).await.unwrap();
        let lock = store.try_lock("lock", "owner", 60).await.unwrap().unwrap();
        let mut events = stream.subscribe("consumer").await.unwrap();
        events.recv().await.unwrap().unwrap();
        store.close().await;
        Self {
            store,
            stream,
            queue,
            jobs,
            lock,
            events,
        }
    }
}

fn assert_closed(entries: Vec<(&'static str, Error)>) {
    for (entry, error) in entries {
        assert!(is_store_closed(&error), "{entry} returned {error:?}");
        assert!(!error.is_transient(), "{entry} returned a transient error");
    }
}

/// After `close` every operation fails with a database error whose source is `StoreClosed`.
// Guarantees: E3, S4
pub(super) async fn a_closed_store_refuses_every_operation<H: Harness>(h: &H) {
    let Handles {
        store,
        stream,
        queue,
        ..
    } = Handles::closed(h.open().await).await;
    let opts = EnqueueOpts::default;
    let outbox = store.outbox("outbox").unwrap();
    let hourly = store.schedule(
        "schedule",
        "@every 1h",
        "queue",
        &1,
        ScheduleOpts::default(),
    );
    let deliver = async |_| Ok::<_, Error>(());
    assert_closed(vec![
        ("begin_tx", error_of(store.begin_tx().await)),
        (
            "with_tx",
            error_of(store.with_tx(async |_| Ok::<_, Error>(())).await),
        ),
        ("notify", error_of(store.notify("channel", &1).await)),
        ("listen", error_of(store.listen("channel").await)),
        (
            "try_lock",
            error_of(store.try_lock("another", "owner", 60).await),
        ),
        ("schedule", error_of(hourly.await)),
        ("unschedule", error_of(store.unschedule("schedule").await)),
        (
            "run_schedules",
            error_of(within(h, store.run_schedules(StopToken::new())).await),
        ),
        ("publish", error_of(stream.publish(&1).await)),
        (
            "publish_with_key",
            error_of(stream.publish_with_key(Some("key"), &1).await),
        ),
        (
            "publish_batch",
            error_of(stream.clone().typed().each(&[1]).send().await),
        ),
        ("read_since", error_of(stream.read_since(0, 1).await)),
        (
            "read_from_consumer",
            error_of(stream.read_from_consumer("consumer", 1).await),
        ),
        (
            "save_offset",
            error_of(stream.save_offset("consumer", 1).await),
        ),
        ("get_offset", error_of(stream.get_offset("consumer").await)),
        ("trim_to", error_of(stream.trim_to(1).await)),
        ("subscribe", error_of(stream.subscribe("consumer").await)),
        ("stream's listen", error_of(stream.listen().await)),
        ("enqueue", error_of(queue.enqueue(&1, opts()).await)),
        (
            "enqueue_batch",
            error_of(queue.clone().typed().each(&[1]).send().await),
        ),
        ("claim_one", error_of(queue.claim_one("worker").await)),
        (
            "claim_batch",
            error_of(queue.claim_batch("worker", 2).await),
        ),
        ("cancel", error_of(queue.cancel(1).await)),
        ("get_job", error_of(queue.get_job(1).await)),
        ("sweep_expired", error_of(queue.sweep_expired().await)),
        ("queue's listen", error_of(queue.listen().await)),
        (
            "outbox's enqueue",
            error_of(outbox.enqueue(&1, opts()).await),
        ),
        (
            "run_once",
            error_of(outbox.run_once("worker", deliver).await),
        ),
        ("outbox's get_job", error_of(outbox.get_job(1).await)),
        (
            "outbox's sweep_expired",
            error_of(outbox.sweep_expired().await),
        ),
        ("outbox's listen", error_of(outbox.listen().await)),
    ]);
}

/// After `close` every operation of a claim, lock or subscription fails, and its row stays as it
/// is.
// Guarantees: E3, S4
pub(super) async fn handles_of_a_closed_store_refuse_every_operation<H: Harness>(h: &H) {
    let handles = Handles::closed(h.open().await).await;
    let Handles {
        queue,
        mut jobs,
        lock,
        mut events,
        ..
    } = handles;
    let mut next = || jobs.pop().unwrap();
    let (acked, retried, failed) = (next(), next(), next());
    let ids = [acked.id, retried.id, failed.id];
    assert_closed(vec![
        ("ack", error_of(acked.ack().await)),
        ("retry", error_of(retried.retry("why", None).await)),
        ("fail", error_of(failed.fail(None).await)),
        ("heartbeat", error_of(next().heartbeat(60).await)),
        ("ack_batch", error_of(queue.ack_batch(&jobs).await)),
        ("renew", error_of(lock.renew(60).await)),
        ("release", error_of(lock.release().await)),
        (
            "receiver's read_since",
            error_of(events.read_since(0, 1).await),
        ),
        (
            "receiver's save_offset",
            error_of(events.save_offset().await),
        ),
    ]);
    assert!(within(h, events.recv()).await.is_none());
    assert!(matches!(events.try_recv().await, Err(Error::Closed)));
    let store = h.open().await;
    for id in ids {
        assert_eq!(
            find_job(&store, "queue", id).await.unwrap().state,
            JobState::Processing
        );
    }
    assert!(
        store
            .try_lock("lock", "another", 60)
            .await
            .unwrap()
            .is_none()
    );
    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
}

/// A closed store still makes handles and validates their names: that needs no database.
// Guarantees: S4
pub(super) async fn a_closed_store_still_validates_names<H: Harness>(h: &H) {
    let store = h.open().await;
    store.close().await;
    assert_eq!(store.stream("stream").unwrap().name(), "stream");
    assert!(matches!(
        error_of(store.stream("")),
        Error::InvalidName { .. }
    ));
    let queue = store.queue("__alkstore_x", QueueOpts::default());
    assert!(matches!(error_of(queue), Error::ReservedName { .. }));
}

/// A second store and its receivers continue when the first store is closed.
// Guarantees: S4
pub(super) async fn closing_a_store_does_not_affect_others<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut wakes = other.listen("channel").await.unwrap();
    let mut events = other
        .stream("stream")
        .unwrap()
        .subscribe("consumer")
        .await
        .unwrap();
    store.stream("stream").unwrap().publish(&1).await.unwrap();
    store.close().await;
    assert!(!other.is_closed());
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 1);
    other.stream("stream").unwrap().publish(&2).await.unwrap();
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 2);
    other.notify("channel", &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
}

/// A transaction that is open when its store is closed commits completely or not at all.
// Guarantees: S4
pub(super) async fn a_transaction_open_at_close_commits_all_or_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    H::insert_row(tx.connection(), "row").await.unwrap();
    let both = async { tokio::join!(store.close(), tx.commit()).1 };
    let committed = within(h, both).await.is_ok();
    let other = h.open().await;
    assert_eq!(
        read_all(&other, "stream").await.len(),
        usize::from(committed)
    );
    assert_eq!(count_rows::<H>(&other).await, i64::from(committed));
    assert!(other.stream("stream").unwrap().publish(&2).await.is_ok());
}

/// An operation that waits when its store is closed ends, and its result is correct.
// Guarantees: S4
pub(super) async fn calls_that_wait_at_close_finish_or_fail<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    let stream = other.stream("stream").unwrap();
    let waiting = tokio::spawn(async move { stream.publish(&2).await });
    tokio::time::sleep(h.quiet_period()).await;
    let closing = tokio::spawn(async move { other.close().await });
    tokio::time::sleep(h.quiet_period()).await;
    tx.commit().await.unwrap();
    let published = within(h, waiting).await.unwrap().is_ok();
    within(h, closing).await.unwrap();
    let expected = if published { vec![1, 2] } else { vec![1] };
    assert_eq!(numbers(&read_all(&store, "stream").await), expected);
}

/// Handles, transactions and receivers continue to work when the store itself is dropped.
// Guarantees: S1, S4
pub(super) async fn handles_keep_a_dropped_store_alive<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    drop(store);
    tx.publish_tx("stream", &1).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 1);
    assert_eq!(stream.publish(&2).await.unwrap(), 2);
    drop(stream);
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 2);
    let other = h.open().await;
    other.stream("stream").unwrap().publish(&3).await.unwrap();
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 3);
}

/// A receiver that is all that remains of its store is still woken by other processes.
// Guarantees: S1
pub(super) async fn each_wake_receiver_outlives_its_store<H: Harness>(h: &H) {
    let queue = |store: Store<H::Engine>| store.queue("queue", QueueOpts::default()).unwrap();
    let stream = |store: Store<H::Engine>| store.stream("stream").unwrap();
    let outbox = |store: Store<H::Engine>| store.outbox("outbox").unwrap();
    let mut receivers = [
        h.open().await.listen("channel").await.unwrap(),
        queue(h.open().await).listen().await.unwrap(),
        stream(h.open().await).listen().await.unwrap(),
        outbox(h.open().await).listen().await.unwrap(),
    ];
    // Background work that stops with the store would have stopped by now.
    tokio::time::sleep(h.quiet_period()).await;

    let other = h.open().await;
    let opts = EnqueueOpts::default;
    other.notify("channel", &1).await.unwrap();
    queue(other.clone()).enqueue(&1, opts()).await.unwrap();
    stream(other.clone()).publish(&1).await.unwrap();
    outbox(other.clone()).enqueue(&1, opts()).await.unwrap();
    for receiver in &mut receivers {
        assert!(
            within(h, receiver.recv()).await.is_some(),
            "the receiver closed when its store was dropped: {receiver:?}"
        );
    }
}

/// Each handle has a store of its own here, so that no other handle can keep that store alive.
// Guarantees: S1
pub(super) async fn each_handle_outlives_its_store<H: Harness>(h: &H) {
    let queue = h.open().await.queue("queue", QueueOpts::default()).unwrap();
    queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = queue.claim_one("worker").await.unwrap().unwrap();
    drop(queue);
    assert!(job.heartbeat(60).await.unwrap());
    assert!(job.ack().await.unwrap());

    let outbox = h.open().await.outbox("outbox").unwrap();
    let id = outbox.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    assert!(outbox.get_job(id).await.unwrap().is_some());

    let lock = h.open().await.try_lock("lock", "owner", 60).await;
    let lock = lock.unwrap().unwrap();
    assert!(lock.renew(60).await.unwrap());
    assert!(lock.release().await.unwrap());

    let stream = h.open().await.stream("stream").unwrap();
    let mut events = stream.subscribe("consumer").await.unwrap();
    drop(stream);
    let mut tx = h.open().await.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(number(&within(h, events.recv()).await.unwrap().unwrap()), 1);
}
