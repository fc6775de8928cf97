//! The worker's readiness check.

use alkstore::worker::Unhealthy;

use super::*;

// Guarantees: K16
pub(super) async fn a_busy_worker_is_healthy_until_shutdown_begins<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, 0..3).await;
    let paused = store
        .queue("paused", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    paused.pause().await.unwrap();
    let finish = StopToken::new();
    let worker = store
        .worker("w", finish.clone())
        .handle(paused.slots(1), async |_, _| Ok(Done))
        .handle(queue.slots(1), async |attempt, _| {
            attempt.state.cancelled().await;
            Ok(Done)
        });
    let health = worker.health();
    assert_eq!(health.check().await, Err(Unhealthy::Starting));

    let running = Running::start(worker);
    eventually(h, async || health.check().await.ok()).await;

    running.stop.cancel();
    assert_eq!(health.check().await, Err(Unhealthy::Stopped));
    finish.cancel();
    running.stop(h).await;
    assert_eq!(health.check().await, Err(Unhealthy::Stopped));
}

// Guarantees: K16
pub(super) async fn a_healthy_worker_has_registered_its_new_consumers<H: Harness>(h: &H) {
    const CONSUMERS: usize = 36;
    let store = h.open().await;
    let events = store.stream("stream").unwrap().typed::<i64>();
    let (sender, mut deliveries) = tokio::sync::mpsc::unbounded_channel();
    let mut worker = store.worker("w", sender);
    for number in 0..CONSUMERS {
        let consumer = events.consumer(&format!("c{number}")).start_at_end();
        worker = worker.handle(consumer, async |event, _| Ok(event.state.send(())?));
    }
    let health = worker.health();
    let running = Running::start(worker);
    while health.check().await.is_err() {
        tokio::task::yield_now().await;
    }
    events.event(&1).send().await.unwrap();
    for _ in 0..CONSUMERS {
        within(h, deliveries.recv()).await.unwrap();
    }
    running.stop(h).await;
}
