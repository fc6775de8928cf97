//! The numbers that a worker reports about its attempts.

use std::sync::{Arc, Mutex};

use alkstore::worker::Outcome;
use alkstore::{HOUR, QueueOpts};

use crate::logs::Logs;
use crate::support::Files;

#[tokio::test]
async fn the_snooze_of_a_consumer_counts_as_snoozed() {
    let files = Files::new();
    let store = files.open().await;
    let stream = store.stream("s").expect("a stream").typed::<i64>();
    stream.event(&1).send().await.expect("published");
    let snooze = async |_, _| Ok(Outcome::Snooze(HOUR));
    let worker = store.worker("w", ()).handle(stream.consumer("c"), snooze);
    let drained = worker.drain_now().await.expect("it drains");
    assert_eq!((drained.snoozed, drained.retried), (1, 0));
}

#[tokio::test]
async fn the_log_counts_attempts_from_the_last_step() {
    let log = Logs::warnings();
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let queue = queue.typed::<i64>();
    queue.job(&1).send().await.expect("enqueued");
    let calls = Arc::new(Mutex::new(0));
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async move |run, _| {
            let call = {
                let mut calls = calls.lock().expect("no panic");
                *calls += 1;
                *calls
            };
            if call == 2 {
                run.step("first", async || Ok(())).await?;
            }
            Ok(Outcome::Retry {
                after: std::time::Duration::ZERO,
                error: "later".into(),
            })
        });
    assert_eq!(worker.drain_now().await.expect("it drains").dead, 1);
    assert_eq!(log.values("attempt"), ["1", "1", "2", "3"]);
}
