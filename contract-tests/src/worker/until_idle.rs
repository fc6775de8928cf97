//! `Worker::run_until_idle`.

use std::future::pending;

use alkstore::worker::{Failure, TrimOpts};
use alkstore::{HOUR, Policy, ScheduleOpts};

use super::sources::Calls;
use super::*;
use crate::support::{filled, read_all};

async fn until_idle<H, S>(h: &H, worker: Worker<H::Engine, S>) -> Summary
where
    H: Harness,
    S: Clone + Send + Sync + 'static,
{
    within(h, worker.run_until_idle(StopToken::new()))
        .await
        .unwrap()
}

/// A countdown passes from a queue to a stream to an outbox, and back to the queue.
// Guarantees: K18
pub(super) async fn run_until_idle_follows_work_between_sources<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let stream = store.stream("stream").unwrap().typed::<i64>();
    let outbox = store.outbox("letters").unwrap().typed::<i64>();
    put(&queue, [3]).await;
    let worker = store
        .worker("w", (queue.clone(), stream.clone(), outbox.clone()))
        .handle(queue.slots(2), async |attempt, n| {
            attempt.state.1.event(&n).send().await?;
            Ok(())
        })
        .handle_tx(stream.consumer("c"), async |tx, event, n| {
            event.state.2.job(&n).send_tx(tx).await?;
            Ok(())
        })
        .handle(outbox.slots(2), async |attempt, n| {
            if n > 1 {
                attempt.state.0.job(&(n - 1)).send().await?;
            }
            Ok(())
        });
    assert_eq!(until_idle(h, worker).await.done, 9);
    assert_eq!(
        until_idle(h, store.worker("empty", ())).await,
        Summary::default()
    );
}

/// The first job only finishes after a job that it enqueues in each queue has run.
// Guarantees: K18
pub(super) async fn run_until_idle_uses_other_slots_during_a_slow_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let other = store
        .queue("other", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    put(&queue, [0]).await;
    let all_running = Arc::new(tokio::sync::Barrier::new(3));
    let worker = store
        .worker("w", (all_running, queue.clone(), other.clone()))
        .handle(queue.slots(2), async |attempt, n| {
            if n == 0 {
                attempt.state.1.job(&1).send().await?;
                attempt.state.2.job(&1).send().await?;
            }
            attempt.state.0.wait().await;
            Ok(())
        })
        .handle(other.slots(1), async |attempt, _| {
            attempt.state.0.wait().await;
            Ok(())
        });
    assert_eq!(until_idle(h, worker).await.done, 3);
}

/// Neither a delay, a backoff, a snooze nor a batch's wait keeps the worker running.
// Guarantees: K18
pub(super) async fn run_until_idle_waits_for_no_delay<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let batched = store
        .queue("batched", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    queue.job(&0).delay(HOUR).send().await.unwrap();
    put(&queue, [1]).await;
    put(&batched, [1, 2]).await;
    filled(&store, 1).await;
    let worker = store
        .worker("w", ())
        .handle(queue.slots(2), async |_, _| {
            Err::<(), Failure>("down".into())
        })
        .handle(batched.batches(10).wait(HOUR), async |_, _| Ok(()))
        .handle(billing::<_, i64>(&store), async |_, _| {
            Ok(Outcome::Snooze(HOUR))
        });
    let summary = until_idle(h, worker).await;
    assert_eq!((summary.done, summary.retried, summary.snoozed), (2, 1, 1));
}

/// Jobs behind a pause, or behind a limit that another worker has filled, are left for a later call.
// Guarantees: K18
pub(super) async fn run_until_idle_leaves_blocked_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let worker = || {
        store
            .worker("w", ())
            .handle(queue.slots(4), async |_, _| Ok(()))
    };
    queue.set_policy(Policy::default().limit(1)).await.unwrap();
    put(&queue, 0..4).await;
    let held = queue.claim_one("busy").await.unwrap().unwrap();
    assert_eq!(until_idle(h, worker()).await.done, 0);
    held.ack().await.unwrap();
    queue.pause().await.unwrap();
    assert_eq!(until_idle(h, worker()).await.done, 0);
    queue.resume().await.unwrap();
    assert_eq!(until_idle(h, worker()).await.done, 3);
}

/// The claims that clear the expired jobs are empty, although a job is ready behind them.
// Guarantees: K18
pub(super) async fn run_until_idle_passes_expired_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    queue
        .each(&[0; 700])
        .group("a")
        .expires(HOUR)
        .send()
        .await
        .unwrap();
    queue.job(&1).group("a").send().await.unwrap();
    h.advance(3601);
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async |_, _| Ok(()));
    assert_eq!(until_idle(h, worker).await.done, 1);
}

/// A full backlog only ends the call if its jobs can't run.
// Guarantees: K18
pub(super) async fn run_until_idle_forwards_more_than_one_backlog<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let stream = filled(&store, 12).await.typed::<i64>();
    let worker = || {
        let source = stream.by_key(queue.slots(2)).max_backlog(4);
        store.worker("w", ()).handle(source, async |_, _| Ok(()))
    };
    queue.pause().await.unwrap();
    assert_eq!(until_idle(h, worker()).await.done, 0);
    queue.resume().await.unwrap();
    assert_eq!(until_idle(h, worker()).await.done, 12);
}

/// Attempts add up across calls, so the event is skipped in the end.
// Guarantees: K18
pub(super) async fn run_until_idle_tries_a_failing_event_once_per_call<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 2).await;
    let worker = || {
        store
            .worker("w", ())
            .handle(skipping(&store, 2), async |_, n| match n {
                1 => Err(Failure::from("a bad event")),
                _ => Ok(()),
            })
    };
    let first = until_idle(h, worker()).await;
    assert_eq!((first.retried, first.dead, first.done), (1, 0, 0));
    let second = until_idle(h, worker()).await;
    assert_eq!((second.retried, second.dead, second.done), (0, 1, 1));
}

/// The other instance is in the middle of the event, and releases its lock when it stops.
// Guarantees: K18, H4
pub(super) async fn run_until_idle_skips_a_consumer_that_runs_elsewhere<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    filled(&store, 1).await;
    let calls = Calls::default();
    let stuck = other.worker("other", calls.clone()).grace(Duration::ZERO);
    let running = Running::start(stuck.handle(billing::<_, i64>(&other), async |event, n| {
        event.state.add(&[n]);
        pending::<Result<(), Failure>>().await
    }));
    calls.first(h, 1).await;
    let worker = || {
        store
            .worker("w", ())
            .handle(billing::<_, i64>(&store), async |_, _| Ok(()))
    };
    assert_eq!(until_idle(h, worker()).await.done, 0);
    running.stop(h).await;
    assert_eq!(until_idle(h, worker()).await.done, 1);
}

/// The trim includes the events that this call has processed.
// Guarantees: K18
pub(super) async fn run_until_idle_does_maintenance_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let queue = store.queue("work", opts).unwrap().typed::<i64>();
    let worker = || {
        store
            .worker("w", ())
            .handle(queue.slots(1), async |_, n| match n {
                0 => Err(Failure::permanent("a bad job")),
                _ => Ok(()),
            })
    };
    let dead = put(&queue, [0]).await[0];
    let scheduled = store.schedule("tick", "@every 1h", "work", &7, ScheduleOpts::default());
    scheduled.await.unwrap();
    h.advance(3601);
    let summary = until_idle(h, worker()).await;
    assert_eq!((summary.dead, summary.done), (1, 1));

    h.advance(3600);
    let stream = filled(&store, 3).await;
    let worker = worker()
        .handle(billing::<_, i64>(&store), async |_, _| Ok(()))
        .trim(&stream, TrimOpts::default().max_events(1));
    assert_eq!(until_idle(h, worker).await.done, 4);
    assert!(queue.get_job(dead).await.unwrap().is_none());
    assert_eq!(read_all(&store, "stream").await.len(), 1);
}

/// The stop token releases a running job, and a closed store is an error.
// Guarantees: K18, K4
pub(super) async fn run_until_idle_shuts_down_as_usual<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, [1]).await;
    let stop = StopToken::new();
    let worker = || {
        let worker = store.worker("w", stop.clone()).grace(Duration::ZERO);
        worker.handle(queue.slots(1), async |attempt, _| {
            attempt.state.cancel();
            attempt.cancel.cancelled().await;
            Err::<(), Failure>("interrupted".into())
        })
    };
    let summary = within(h, worker().run_until_idle(stop.clone()))
        .await
        .unwrap();
    assert_eq!((summary.released, summary.retried), (1, 0));
    assert_eq!(job(&queue, ids[0]).await.state, JobState::Pending);

    store.close().await;
    let ended = within(h, worker().run_until_idle(StopToken::new())).await;
    assert!(ended.is_err(), "{ended:?}");
}

/// Another run has the consumer when this one starts, and ends before this one's job sends an event.
// Guarantees: K18
pub(super) async fn run_until_idle_takes_over_a_consumer<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap().typed::<i64>();
    stream.event(&1).send().await.unwrap();
    let (has_lock, may_end, has_ended) = (StopToken::new(), StopToken::new(), StopToken::new());
    let first = store.worker("first", (has_lock.clone(), may_end.clone()));
    let first = first.handle(stream.consumer("c"), async |event, _| {
        event.state.0.cancel();
        event.state.1.cancelled().await;
        Ok(())
    });
    let queue = jobs(&store);
    put(&queue, [0]).await;
    let second = (store.worker("second", (may_end, has_ended.clone(), stream.clone())))
        .handle(stream.consumer("c"), async |_, _| Ok(()))
        .handle(queue.slots(1), async |attempt, _| {
            // Let this worker's consumer find the lock taken.
            tokio::time::sleep(Duration::from_millis(200)).await;
            attempt.state.0.cancel();
            attempt.state.1.cancelled().await;
            attempt.state.2.event(&2).send().await?;
            Ok(())
        });
    let first = async {
        until_idle(h, first).await;
        has_ended.cancel();
    };
    let second = async {
        has_lock.cancelled().await;
        until_idle(h, second).await
    };
    assert_eq!(futures::join!(first, second).1.done, 2);
    assert_eq!(stream.get_offset("c").await.unwrap(), 2);
}

// Guarantees: K18
pub(super) async fn run_until_idle_skips_an_event_that_poisons_its_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let events = store.stream("stream").unwrap().typed::<i64>();
    events.each(&[1, 2]).send().await.unwrap();
    let mut calls = Vec::new();
    for _ in 0..2 {
        let worker = store.worker("w", ());
        let worker = worker.handle_tx(skipping(&store, 2), async |tx, _, number| {
            if number == 1 {
                // A timeout around a savepoint has the same effect.
                tx.poison();
            }
            Ok(())
        });
        let summary = worker.run_until_idle(StopToken::new()).await.unwrap();
        calls.push((summary.retried, summary.dead, summary.done));
    }
    assert_eq!(calls, [(1, 0, 0), (0, 1, 1)]);
}

/// The committed events are processed, except perhaps an appended one that has no offset yet.
// Guarantees: K18
pub(super) async fn run_until_idle_does_not_wait_for_an_open_publish<H: Harness>(h: &H) {
    // With a single writer, any open transaction keeps the consumer from saving its offset.
    if !h.concurrent_writers() {
        return;
    }
    let (store, other) = (h.open().await, h.open().await);
    let stream = filled(&other, 1).await.typed::<i64>();
    let mut tx = other.begin_tx().await.unwrap();
    stream.event(&2).send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    let mut tx = other.begin_tx().await.unwrap();
    tx.publish_tx("stream", &3).await.unwrap();
    let worker = || {
        store
            .worker("w", ())
            .handle(billing::<_, i64>(&store), async |_, _| Ok(()))
    };
    let done = until_idle(h, worker()).await.done;
    assert!(matches!(done, 1 | 2), "{done} events were processed");
    tx.commit().await.unwrap();
    assert_eq!(done + until_idle(h, worker()).await.done, 3);
}
