//! Consumers that skip their stream's history.

use alkstore::engine::Streams as _;

use super::*;
use crate::support::filled;

/// Returns a worker whose consumer `billing` starts at the end and records its events.
fn recording<E: Engine>(store: &Store<E>, seen: &Seen) -> Worker<E, Seen> {
    let worker = store.worker("w", Arc::clone(seen));
    worker.handle_tx(billing(store).start_at_end(), note)
}

/// Drains a new instance of that worker, and returns the events that it received.
async fn drained<E: Engine>(store: &Store<E>) -> Vec<i64> {
    let seen = Seen::default();
    recording(store, &seen).drain_now().await.unwrap();
    seen.lock().unwrap().clone()
}

/// The history includes appended events that nobody has read yet.
// Guarantees: M13
pub(super) async fn every_kind_of_consumer_can_start_at_the_end<H: Harness>(h: &H) {
    let (store, calls) = (h.open().await, Calls::default());
    let stream = filled(&store, 2).await.typed::<i64>();
    let mut tx = store.begin_tx().await.unwrap();
    stream.event(&3).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    let worker = || {
        let (single, batched, keyed) = (calls.clone(), calls.clone(), calls.clone());
        let batches = stream.consumer("batches").start_at_end().batches(9);
        let by_key = stream.by_key(jobs(&store).slots(2)).start_at_end();
        store
            .worker("w", ())
            .handle(
                stream.consumer("single").start_at_end(),
                async move |_, n| {
                    single.add(&[n]);
                    Ok(())
                },
            )
            .handle_tx(batches, async move |_, _, numbers| {
                batched.add(&numbers);
                Ok(())
            })
            .handle(by_key, async move |_, n| {
                keyed.add(&[n]);
                Ok(())
            })
    };
    assert_eq!(worker().drain_now().await.unwrap().done, 0);
    stream.event(&4).send().await.unwrap();
    worker().drain_now().await.unwrap();
    assert_eq!(calls.all().concat(), [4, 4, 4]);
}

// Guarantees: M13
pub(super) async fn instances_that_start_together_skip_the_history_once<H: Harness>(h: &H) {
    let (stores, seen) = ([h.open().await, h.open().await], Seen::default());
    let stream = filled(&stores[0], 3).await;
    let running = stores
        .each_ref()
        .map(|store| Running::start(recording(store, &seen)));
    processed(h, &stores[0], 3).await;
    stream.publish(&4).await.unwrap();
    // This is what an instance does if it read offset 0 just before the other one registered.
    let late = stores[1]
        .engine()
        .register_consumer_at_end("stream", "billing");
    late.await.unwrap();
    processed(h, &stores[0], 4).await;
    for running in running {
        running.stop(h).await;
    }
    assert_eq!(*seen.lock().unwrap(), [4]);
}

/// The offset is 0 after a start on an empty stream, a failure of the first event, and a rewind.
// Guarantees: M13
pub(super) async fn a_known_consumer_at_offset_zero_skips_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    assert!(drained(&store).await.is_empty());
    let stream = filled(&store, 2).await;
    let consumer = billing::<_, i64>(&store).start_at_end();
    let failing = store.worker("w", ()).handle(consumer, async |_, _| {
        let error = "down".into();
        Ok(Outcome::Fail { error })
    });
    assert_eq!(failing.drain_now().await.unwrap().failures.len(), 1);
    assert_eq!(drained(&store).await, [1, 2]);
    assert!(stream.rewind("billing", 0).await.unwrap());
    assert_eq!(drained(&store).await, [1, 2]);
}

/// Locking an offset doesn't make a consumer known, and deleting a consumer makes it new again.
// Guarantees: M13
pub(super) async fn an_unlisted_consumer_starts_after_trimmed_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    stream.trim_to(3).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.get_offset_tx("stream", "billing").await.unwrap();
    tx.commit().await.unwrap();
    assert!(drained(&store).await.is_empty());
    assert_eq!(stream.get_offset("billing").await.unwrap(), 3);

    stream.publish(&4).await.unwrap();
    assert!(stream.delete_consumer("billing").await.unwrap());
    assert!(drained(&store).await.is_empty());
    assert_eq!(stream.get_offset("billing").await.unwrap(), 4);
}

/// The start doesn't wait for transactions that have appended or published an event.
// Guarantees: M13
pub(super) async fn an_event_that_commits_after_the_start_is_delivered<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        // With a single writer, the start can't happen while a transaction is open.
        return;
    }
    let store = h.open().await;
    let stream = filled(&store, 2).await.typed::<i64>();
    for (n, publishes) in [(3, false), (4, true)] {
        stream.delete_consumer("billing").await.unwrap();
        let mut tx = store.begin_tx().await.unwrap();
        if publishes {
            tx.publish_tx("stream", &n).await.unwrap();
        } else {
            stream.event(&n).send_tx(&mut tx).await.unwrap();
        }
        assert!(within(h, drained(&store)).await.is_empty());
        tx.commit().await.unwrap();
        assert_eq!(drained(&store).await, [n]);
    }
}

// Guarantees: M13
pub(super) async fn a_drain_starts_a_consumer_before_its_jobs_publish<H: Harness>(h: &H) {
    let (store, seen) = (h.open().await, Seen::default());
    let (queue, stream) = (jobs(&store), filled(&store, 1).await);
    put(&queue, [2]).await;
    let worker = store
        .worker("w", Arc::clone(&seen))
        .handle(queue.slots(1), async move |_, n| {
            stream.publish(&n).await?;
            Ok(())
        })
        .handle_tx(billing(&store).start_at_end(), note);
    worker.drain_now().await.unwrap();
    assert_eq!(*seen.lock().unwrap(), [2]);
}
