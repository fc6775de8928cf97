//! Valid names that look invalid.

use std::sync::Arc;

use alkstore::{EnqueueOpts, Error, OnConflict, QueueOpts, ScheduleOpts, StopToken};
use tokio::sync::Barrier;

use crate::Harness;
use crate::support::{offsets, read_all, within};

/// Returns names that every engine accepts.
fn unusual_names() -> Vec<String> {
    let plain = [
        "x",
        "MiXeD cAsE",
        "it's \"quoted\" `three` \\ ways\\",
        "two\nlines\r\tand a tab",
        "🦀 and 日本語 and \u{202e}right to left",
        "100 % _ ? $1 :name {} *",
        "'; DROP TABLE jobs; --",
        "../a/b?c=d&e#f",
        " outer blanks ",
        "null",
        "\u{1}\u{7f}",
    ];
    let long = [
        "x".repeat(63),
        "x".repeat(64),
        "€".repeat(22),
        "x".repeat(255),
        format!("{}y", "é".repeat(127)),
    ];
    plain.into_iter().map(str::to_owned).chain(long).collect()
}

/// Any valid name works for a stream, a consumer and a key, and is returned as it was given.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_streams_and_consumers<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = unusual_names();
    for (number, name) in names.iter().enumerate() {
        let stream = store.stream(name).unwrap();
        assert_eq!(stream.name(), name);
        assert_eq!(
            stream.publish_with_key(Some(name), &number).await.unwrap(),
            1,
            "the stream {name:?} must start at offset 1"
        );
        stream.save_offset(name, 1).await.unwrap();
    }
    for (number, name) in names.iter().enumerate() {
        let events = read_all(&store, name).await;
        assert_eq!(
            offsets(&events),
            [1],
            "the stream {name:?} must have only its own event"
        );
        assert_eq!(events[0].payload_as::<usize>().unwrap(), number);
        assert_eq!(
            (&*events[0].stream, events[0].key.as_ref()),
            (&**name, Some(name))
        );
        let stream = store.stream(name).unwrap();
        assert_eq!(stream.get_offset(name).await.unwrap(), 1);
        assert_eq!(stream.get_offset("somebody else").await.unwrap(), 0);
        assert!(stream.read_from_consumer(name, 1).await.unwrap().is_empty());
    }
}

/// Any valid name works for a queue and a worker.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_queues_and_workers<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = unusual_names();
    for (number, name) in names.iter().enumerate() {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        queue
            .enqueue(&number, EnqueueOpts::default())
            .await
            .unwrap();
    }
    for (number, name) in names.iter().enumerate() {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        let jobs = queue.claim_batch(name, 10).await.unwrap();
        assert_eq!(
            jobs.len(),
            1,
            "the queue {name:?} must have only its own job"
        );
        assert_eq!(jobs[0].payload_as::<usize>().unwrap(), number);
        assert_eq!(
            (&jobs[0].queue, jobs[0].worker_id.as_ref()),
            (name, Some(name))
        );
        assert_eq!(queue.ack_batch(&jobs).await.unwrap(), 1);
    }
}

/// Any valid name works as a unique key, and is returned as it was given.
// Guarantees: N4, Q17
pub(super) async fn unusual_names_work_for_unique_keys<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in unusual_names() {
        let queue = store.outbox(&name).unwrap().typed::<i64>();
        let send = || queue.job(&1).unique(&name, OnConflict::Keep).send();
        let id = send().await.unwrap().id;
        assert_eq!(
            send().await.unwrap().id,
            id,
            "the key {name:?} has two jobs"
        );
        let job = queue.get_job(id).await.unwrap().unwrap();
        assert_eq!(job.unique_key, Some(name), "the stored key differs");
    }
}

/// Any valid name works for an outbox, the longest too.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_outboxes<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = unusual_names();
    for (number, name) in names.iter().enumerate() {
        let outbox = store.outbox(name).unwrap();
        outbox
            .enqueue(&number, EnqueueOpts::default())
            .await
            .unwrap();
    }
    for (number, name) in names.iter().enumerate() {
        let outbox = store.outbox(name).unwrap();
        let deliver = async |message: alkstore::Delivery<_>| {
            assert_eq!(message.payload_as::<usize>()?, number);
            Ok::<_, Error>(())
        };
        assert!(
            outbox.run_once("worker", deliver).await.unwrap(),
            "the outbox {name:?} lost its message"
        );
        assert!(
            !outbox.run_once("worker", deliver).await.unwrap(),
            "the outbox {name:?} delivered a second message"
        );
    }
}

/// Any valid name works for a lock and an owner.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_locks_and_owners<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = unusual_names();
    for name in &names {
        let lock = store.try_lock(name, name, 60).await.unwrap();
        assert_eq!(lock.expect("the lock is free").name(), name);
    }
    for name in &names {
        assert!(store.try_lock(name, "x", 60).await.unwrap().is_some() == (name == "x"));
        let again = store.try_lock(name, name, 60).await.unwrap();
        assert!(again.is_some(), "the owner {name:?} wasn't recognized");
    }
}

/// Any valid name works for a schedule.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_schedules<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = unusual_names();
    for name in &names {
        let opts = ScheduleOpts::default();
        store
            .schedule(name, "@every 1h", name, &1, opts)
            .await
            .unwrap();
    }
    for name in &names {
        assert!(
            store.unschedule(name).await.unwrap(),
            "the schedule {name:?} wasn't found"
        );
        assert!(
            !store.unschedule(name).await.unwrap(),
            "the schedule {name:?} was deleted twice"
        );
    }
}

/// Any valid name works for a channel, and the wake returns it as it was given.
// Guarantees: N4
pub(super) async fn unusual_names_work_for_channels<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in unusual_names() {
        let mut wakes = store.listen(&name).await.unwrap();
        let mut others = store.listen("another").await.unwrap();
        store.notify(&name, &1).await.unwrap();
        let wake = within(h, wakes.recv()).await.unwrap();
        assert_eq!(wake.channel(), name);
        assert_eq!(
            others.try_recv().unwrap(),
            None,
            "notifying {name:?} woke another channel"
        );
    }
}

/// The methods of a transaction take every valid name.
// Guarantees: N4
pub(super) async fn unusual_names_work_in_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    for name in &unusual_names() {
        let id = tx
            .enqueue_tx(name, EnqueueOpts::default(), &1)
            .await
            .unwrap();
        assert_eq!(&tx.get_job_tx(name, id).await.unwrap().unwrap().queue, name);
        tx.outbox_enqueue_tx(name, EnqueueOpts::default(), &1)
            .await
            .unwrap();
        assert_eq!(
            tx.publish_with_key_tx(name, Some(name), &1).await.unwrap(),
            1
        );
        let event = tx.read_since_tx(name, 0, 1).await.unwrap().remove(0);
        assert_eq!((&*event.stream, event.key.as_ref()), (&**name, Some(name)));
        tx.notify_tx(name, &1).await.unwrap();
        tx.save_offset_tx(name, name, 1).await.unwrap();
        assert_eq!(tx.get_offset_tx(name, name).await.unwrap(), 1);
        assert!(
            tx.read_from_consumer_tx(name, name, 1)
                .await
                .unwrap()
                .is_empty()
        );
    }
    tx.commit().await.unwrap();
    for name in unusual_names() {
        assert_eq!(
            offsets(&read_all(&store, &name).await),
            [1],
            "the stream {name:?} must have only its own event"
        );
    }
}

/// A consumer's lock name contains the stream's name and its own, and has up to 535 bytes. These two
/// differ only in the last byte, and their handlers wait for each other.
// Guarantees: N4
pub(super) async fn consumers_with_the_longest_names_have_separate_locks<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream(&"s".repeat(255)).unwrap().typed::<i64>();
    stream.event(&1).send().await.unwrap();
    let mut worker = store.worker("w", Arc::new(Barrier::new(2)));
    for last in ["a", "b"] {
        let consumer = stream.consumer(&("c".repeat(254) + last));
        worker = worker.handle(consumer, async |event, _| {
            event.state.wait().await;
            Ok(())
        });
    }
    let summary = within(h, worker.run_until_idle(StopToken::new())).await;
    assert_eq!(summary.unwrap().done, 2);
}
