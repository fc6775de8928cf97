//! The store: its clones, its processes and its close.

mod close;
mod extremes;
mod restart;
mod validation;

use std::time::Duration;

use alkstore::{
    EnqueueOpts, EventReceiver, JobHandle, JobState, Lock, QueueOpts, ScheduleOpts, Tx,
    WakeReceiver,
};

use crate::Harness;
use crate::support::{error_of, find_job, numbers, read_all, within};

use close::*;
use extremes::*;
use restart::*;
use validation::*;

alkstore_macros::cases! {
    store in crate::run::sendable:
    #[cover] a_store_and_its_handles_can_be_shared_between_threads,
    clones_share_one_store,
    stores_on_one_database_share_its_data,
    #[cover] many_processes_open_a_database_at_once,
    opening_a_database_again_changes_nothing,
    everything_survives_close_and_reopen,
    everything_survives_dropping_the_store,
    ids_and_tokens_are_not_reused_after_a_restart,
    ids_offsets_and_tokens_exceed_32_bits,
    an_event_keeps_extreme_values,
    close_is_idempotent,
    a_closed_store_refuses_every_operation,
    invalid_arguments_are_reported_before_a_closed_store,
    a_transaction_reports_invalid_arguments_before_a_closed_store,
    handles_of_a_closed_store_refuse_every_operation,
    a_closed_store_still_validates_names,
    closing_a_store_does_not_affect_others,
    a_transaction_open_at_close_commits_all_or_nothing,
    calls_that_wait_at_close_finish_or_fail,
    handles_keep_a_dropped_store_alive,
    each_wake_receiver_outlives_its_store,
    each_handle_outlives_its_store,
    all_processes_use_one_clock,
    error_messages_escape_control_characters,
}

fn shared<T: Send + Sync + 'static>(_: &T) {}

fn sent<T: Send + 'static>(_: &T) {}

/// Stores and handles are `Send + Sync`. Receivers, transactions and the futures of all methods
/// are `Send`.
// Guarantees: S1
async fn a_store_and_its_handles_can_be_shared_between_threads<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let outbox = store.outbox("outbox").unwrap();
    shared(&store);
    shared(&stream);
    shared(&queue);
    shared(&outbox);
    sent::<Tx<H::Engine>>(&store.begin_tx().await.unwrap());
    sent::<WakeReceiver>(&store.listen("channel").await.unwrap());
    sent::<EventReceiver<H::Engine>>(&stream.subscribe("consumer").await.unwrap());
    queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    shared::<JobHandle<H::Engine>>(&queue.claim_one("worker").await.unwrap().unwrap());
    shared::<Lock<H::Engine>>(&store.try_lock("lock", "owner", 60).await.unwrap().unwrap());

    let mut tasks = Vec::new();
    for task in 0..8 {
        let (stream, queue) = (stream.clone(), queue.clone());
        tasks.push(tokio::spawn(async move {
            stream.publish(&task).await?;
            queue.enqueue(&task, EnqueueOpts::default()).await
        }));
    }
    for task in tasks {
        within(h, task).await.unwrap().unwrap();
    }
    let mut published = numbers(&read_all(&store, "stream").await);
    published.sort_unstable();
    assert_eq!(published, (0..8).collect::<Vec<_>>());
    assert_eq!(queue.claim_batch("worker", 100).await.unwrap().len(), 8);
}

/// Clones of a store share its data and receivers, and dropping one does not affect the others.
// Guarantees: S1
async fn clones_share_one_store<H: Harness>(h: &H) {
    let store = h.open().await;
    let clone = store.clone();
    let mut wakes = clone.listen("channel").await.unwrap();
    store
        .clone()
        .stream("stream")
        .unwrap()
        .publish(&1)
        .await
        .unwrap();
    drop(store);
    assert_eq!(numbers(&read_all(&clone, "stream").await), [1]);
    clone.notify("channel", &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
}

/// Stores that were opened separately on one database share all its data.
// Guarantees: S2
async fn stores_on_one_database_share_its_data<H: Harness>(h: &H) {
    let (one, other) = (h.open().await, h.open().await);
    assert_eq!(one.stream("stream").unwrap().publish(&1).await.unwrap(), 1);
    assert_eq!(
        other.stream("stream").unwrap().publish(&2).await.unwrap(),
        2
    );
    assert_eq!(numbers(&read_all(&one, "stream").await), [1, 2]);
    let queue = one.queue("queue", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = other
        .queue("queue", QueueOpts::default())
        .unwrap()
        .claim_one("w")
        .await
        .unwrap();
    assert_eq!(job.unwrap().id, id);
    assert_eq!(
        find_job(&one, "queue", id).await.unwrap().state,
        JobState::Processing
    );
    let lock = one.try_lock("lock", "one", 60).await.unwrap().unwrap();
    assert!(other.try_lock("lock", "other", 60).await.unwrap().is_none());
    assert!(lock.release().await.unwrap());
    one.schedule(
        "schedule",
        "@every 1h",
        "queue",
        &1,
        ScheduleOpts::default(),
    )
    .await
    .unwrap();
    assert!(other.unschedule("schedule").await.unwrap());
    assert!(!one.unschedule("schedule").await.unwrap());
}

/// Many processes can open a new database at the same time, and use it at once.
// Guarantees: S2
async fn many_processes_open_a_database_at_once<H: Harness>(h: &H) {
    let opening = futures::future::join_all((0..6_i64).map(|process| async move {
        let store = h.open().await;
        store
            .stream("stream")
            .unwrap()
            .publish(&process)
            .await
            .unwrap();
        store
    }));
    let stores = within(h, opening).await;
    for store in &stores {
        let mut processes = numbers(&read_all(store, "stream").await);
        processes.sort_unstable();
        assert_eq!(processes, [0, 1, 2, 3, 4, 5]);
    }
}

/// Opening a database that is in use changes nothing in it.
// Guarantees: S2
async fn opening_a_database_again_changes_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish(&1).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &2).await.unwrap();
    // A process can also start while another has a transaction open.
    let other = within(h, h.open()).await;
    assert_eq!(numbers(&read_all(&other, "stream").await), [1]);
    tx.commit().await.unwrap();
    assert_eq!(numbers(&read_all(&other, "stream").await), [1, 2]);
}

/// All stores on a database use one clock, and each write reads it once.
// Guarantees: T1
async fn all_processes_use_one_clock<H: Harness>(h: &H) {
    let (one, other) = (h.open().await, h.open().await);
    let mut seen = Vec::new();
    for (round, store) in [&one, &other, &one].into_iter().enumerate() {
        let offset = store.stream("stream").unwrap().publish(&1).await.unwrap();
        assert_eq!(offset - 1, i64::try_from(round).unwrap());
        let mut opts = EnqueueOpts::default().delay(Duration::from_secs(10));
        opts.expires = Some(100);
        let queue = store.queue("queue", QueueOpts::default()).unwrap();
        let id = queue.enqueue(&1, opts).await.unwrap();
        let job = find_job(store, "queue", id).await.unwrap();
        assert_eq!(job.run_at, job.created_at + 10);
        assert_eq!(job.expires_at, Some(job.created_at + 100));
        let event = &read_all(store, "stream").await[round];
        assert!((0..60).contains(&(job.created_at - event.created_at)));
        seen.push(job.created_at);
        h.advance(1000);
    }
    for pair in seen.windows(2) {
        assert!(
            (1000..1060).contains(&(pair[1] - pair[0])),
            "the stores must see the same clock advance by 1000 s: {seen:?}"
        );
    }
}

/// An error message shows the caller's text on one line, with its control characters escaped.
// Guarantees: E2
async fn error_messages_escape_control_characters<H: Harness>(h: &H) {
    let store = h.open().await;
    let text = "__alkstore_\u{1b}[31m\r\n\u{7}";
    let every = |spec| store.schedule("name", spec, "queue", &1, ScheduleOpts::default());
    let errors = [
        error_of(store.stream(text)),
        error_of(store.stream("a\0\n\u{1b}")),
        error_of(every("@every \u{1b}\n").await),
    ];
    for error in errors {
        let message = error.to_string();
        assert!(
            !message.contains(char::is_control),
            "a control character isn't escaped in {message:?}"
        );
    }
}
