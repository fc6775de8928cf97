use std::mem::take;
use std::sync::Mutex;

use alkstore::engine::{NewEvent, Policies as _, Scope, Streams as _};
use alkstore::worker::{Attempt, Failure};
use alkstore::{Headers, Policy, Stream, Tx};
use tokio::sync::{Barrier, Semaphore};

use super::consumer::{Seen, note};
use super::*;
use crate::support::{filled, numbers, read_all};

async fn forwarded<H: Harness>(h: &H, stream: &Stream<H::Engine>, offset: i64) {
    eventually(h, async || {
        (stream.get_offset("work").await.unwrap() >= offset).then_some(())
    })
    .await;
}

/// Publishes the number to the stream `effects`, and then fails if it is the state.
async fn copy<E: Engine>(tx: &mut Tx<E>, attempt: Attempt<i64>, n: i64) -> Result<Done, Failure> {
    tx.publish_tx("effects", &n).await?;
    if n == attempt.state {
        return Err("a bad event".into());
    }
    Ok(Done)
}

/// Four keys run at once on two stores with two slots each. Events without a key keep their order too,
/// and a rewind forwards events again.
// Guarantees: KC1
pub(super) async fn keyed_events_run_side_by_side_and_in_order<H: Harness>(h: &H) {
    let (seen, all_keys) = (Seen::default(), Arc::new(Barrier::new(4)));
    let running = [h.open().await, h.open().await].map(|store| {
        let worker = store.worker("w", (Arc::clone(&seen), Arc::clone(&all_keys)));
        let stream = store.stream("stream").unwrap();
        Running::start(worker.handle(
            stream.clone().typed().by_key(jobs(&store).slots(2)),
            async |attempt, n| {
                if n % 5 == 0 {
                    attempt.state.1.wait().await;
                }
                attempt.state.0.lock().unwrap().push(n);
                Ok(Done)
            },
        ))
    });
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    let keys = [Some("a"), Some("b"), Some(" "), None]
        .into_iter()
        .flat_map(|key| [key; 5]);
    crate::support::publish_mixed(&store, "stream", &Vec::from_iter(keys.zip(0..)))
        .await
        .unwrap();
    eventually(h, async || (seen.lock().unwrap().len() == 20).then_some(())).await;
    assert!(stream.rewind("work", 18).await.unwrap());
    eventually(h, async || (seen.lock().unwrap().len() == 22).then_some(())).await;
    let mut done = 0;
    for running in running {
        done += running.stop(h).await.done;
    }
    let mut seen = seen.lock().unwrap();
    seen.sort_by_key(|n| n / 5);
    assert_eq!((done, &*seen), (22, &Vec::from_iter((0..20).chain(18..20))));
}

/// Payload bytes, key, offset and headers reach the handler at any valid size, also after a requeue.
// Guarantees: KC2
pub(super) async fn keyed_jobs_have_the_values_of_their_events<H: Harness>(h: &H) {
    let store = h.open().await;
    let (long, filler) = ("k".repeat(1 << 20), "h".repeat((16 << 10) - 8));
    let headers = Headers::from_iter([("h", &filler)]).encode().unwrap();
    let keys = [
        Some("é 'a'"),
        None,
        Some(" "),
        Some("__alkstore_no_key"),
        Some(&*long),
    ];
    let events = keys.map(|key| NewEvent {
        stream: "stream",
        key,
        payload: b" 7 ",
        headers: headers.as_deref(),
    });
    store
        .engine()
        .append_events(Scope::AutoCommit, &events)
        .await
        .unwrap();
    let queue = store
        .queue("work", QueueOpts::default().max_attempts(1))
        .unwrap()
        .typed::<i64>();
    let (stream, seen) = (
        store.stream("stream").unwrap(),
        Arc::<Mutex<Vec<Job>>>::default(),
    );
    let worker = store.worker("w", Arc::clone(&seen));
    let worker = worker.handle(
        stream.clone().typed().by_key(queue.slots(8)),
        async |attempt, _| {
            attempt.state.lock().unwrap().push(attempt.job().clone());
            Err::<Done, _>("a bad event".into())
        },
    );
    for _ in 0..2 {
        assert_eq!(worker.drain_now().await.unwrap().dead, 5);
        let mut seen = std::mem::take(&mut *seen.lock().unwrap());
        seen.sort_by_key(Job::event_offset);
        for ((job, key), offset) in seen.iter().zip(keys).zip(1..) {
            assert_eq!(
                (job.event_offset(), &*job.payload),
                (Some(offset), &b" 7 "[..])
            );
            assert!(
                job.event_key() == key && job.headers.get("h") == Some(&filler),
                "event {offset}"
            );
        }
        // A release with other names would break the order of stored jobs.
        let groups = [0, 1, 2].map(|nth| seen[nth].group.as_deref().unwrap());
        assert_eq!(
            groups,
            [
                "é 'a'",
                "__alkstore_no_key",
                "__alkstore_key:af639d4c8601817f"
            ]
        );
        assert_eq!(queue.requeue_where(|_| true, 9).await.unwrap().changed, 5);
    }
}

/// A dead event holds up its key and no other, even with more events behind it than the backlog has room
/// for. The queue keeps its other rules.
// Guarantees: KC3
pub(super) async fn keyed_consumers_hold_up_only_the_bad_key<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default()
        .max_attempts(1)
        .dead_letter_retention(Duration::ZERO);
    let queue = store.queue("work", opts).unwrap().typed();
    let (stream, policy) = (
        store.stream("stream").unwrap(),
        Policy::default().limit(9).group_limit(5),
    );
    queue.set_policy(policy).await.unwrap();
    let key = |n: &i64| if *n <= 8 { "bad" } else { "good" };
    stream
        .clone()
        .typed()
        .each(&Vec::from_iter(1..=10))
        .key_by(key)
        .send()
        .await
        .unwrap();
    let failing_at = |n| {
        store.worker("w", n).handle_tx(
            stream.clone().typed().by_key(queue.slots(4)).max_backlog(3),
            copy,
        )
    };
    let summary = failing_at(2).drain_now().await.unwrap();
    assert_eq!((summary.done, summary.dead), (3, 1));
    assert_eq!(
        queue.policy().await.unwrap(),
        policy.group_limit(1).hold_on_dead()
    );
    // Deleting the dead job would skip its event.
    assert_eq!(queue.sweep_expired().await.unwrap().purged, 0);
    let held = queue.held_groups(9).await.unwrap().remove(0);
    assert_eq!((&*held.group, held.waiting), ("bad", 6));
    queue.requeue(held.dead_job).await.unwrap();
    failing_at(0).drain_now().await.unwrap();
    assert_eq!(
        numbers(&read_all(&store, "effects").await),
        [1, 9, 10, 2, 3, 4, 5, 6, 7, 8]
    );
}

/// Returns a worker that notes each number after `wait`, but retries 0 in an hour.
fn noting<E: Engine>(
    store: &Store<E>,
    slots: usize,
    seen: &Seen,
    wait: &Arc<Semaphore>,
) -> Worker<E, (Seen, Arc<Semaphore>)> {
    let worker = store.worker("w", (Arc::clone(seen), Arc::clone(wait)));
    let stream = store.stream("stream").unwrap();
    let events = stream.typed().by_key(jobs(store).slots(slots));
    worker.handle(events.max_backlog(4), async |attempt, n| {
        if n == 0 {
            return Ok(Outcome::Snooze(Duration::from_secs(3600)));
        }
        if n < 0 {
            attempt.state.1.acquire().await.unwrap().forget();
        }
        attempt.state.0.lock().unwrap().push(n);
        Ok(Outcome::Done)
    })
}

async fn publish<E: Engine>(store: &Store<E>, key: &str, numbers: &[i64]) {
    store
        .stream("stream")
        .unwrap()
        .typed()
        .each(numbers)
        .key(key)
        .send()
        .await
        .unwrap();
}

/// Keys whose first event is postponed or still running hold up no other, in a drain and in a run.
// Guarantees: KC3
pub(super) async fn keyed_consumers_pass_keys_that_wait<H: Harness>(h: &H) {
    let (store, seen, wait) = (h.open().await, Seen::default(), Arc::new(Semaphore::new(0)));
    for (key, n) in [("a", 0), ("b", 1), ("c", 0), ("d", 0), ("e", 0), ("f", 0)] {
        publish(&store, key, &[n; 5]).await;
    }
    publish(&store, "b", &[2]).await;
    noting(&store, 2, &seen, &wait).drain_now().await.unwrap();
    assert_eq!(take(&mut *seen.lock().unwrap()), [1, 1, 1, 1, 1, 2]);
    publish(&store, "slow", &[-1; 20]).await;
    publish(&store, "b", &[3]).await;
    let running = Running::start(noting(&store, 2, &seen, &wait));
    eventually(h, async || (*seen.lock().unwrap() == [3]).then_some(())).await;
    wait.add_permits(20);
    running.stop(h).await;
}

/// Keys that work off more than the backlog, as after a requeue, hold up no other even if they fill all slots.
// Guarantees: KC3
pub(super) async fn keyed_consumers_pass_keys_that_catch_up<H: Harness>(h: &H) {
    let (store, seen, wait) = (h.open().await, Seen::default(), Arc::new(Semaphore::new(0)));
    let (queue, stream) = (jobs(&store), store.stream("stream").unwrap());
    for key in ["a", "b", "c"] {
        store
            .queue("work", QueueOpts::default())
            .unwrap()
            .typed()
            .each(&[-1; 100])
            .group(key)
            .send()
            .await
            .unwrap();
    }
    queue
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    publish(&store, "d", &[1]).await;
    let running = Running::start(noting(&store, 1, &seen, &wait));
    for ended in 1.. {
        assert!(ended < 290, "the stream stands still");
        wait.add_permits(1);
        eventually(h, async || {
            (seen.lock().unwrap().len() >= ended).then_some(())
        })
        .await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        if stream.get_offset("work").await.unwrap() == 1 {
            break;
        }
    }
    wait.add_permits(300);
    running.stop(h).await;
}

/// Events stay in the stream while jobs wait for a slot.
// Guarantees: KC4
pub(super) async fn keyed_consumers_pause_while_their_slots_are_busy<H: Harness>(h: &H) {
    let (store, seen, wait) = (h.open().await, Seen::default(), Arc::new(Semaphore::new(0)));
    for key in 0..9 {
        publish(&store, &key.to_string(), &[-1]).await;
    }
    let (stream, running) = (
        store.stream("stream").unwrap(),
        Running::start(noting(&store, 1, &seen, &wait)),
    );
    forwarded(h, &stream, 4).await;
    never(h, forwarded(h, &stream, 9)).await;
    wait.add_permits(9);
    forwarded(h, &stream, 9).await;
    running.stop(h).await;
}

/// No policy removes the order, in a copy either, until the consumer is deleted.
// Guarantees: KC10
pub(super) async fn keyed_order_outlasts_every_policy<H: Harness>(h: &H) {
    let target = H::new().await;
    let (store, copied) = (h.open().await, target.open().await);
    let (seen, wait, none) = (
        Seen::default(),
        Arc::new(Semaphore::new(0)),
        Policy::default(),
    );
    publish(&store, "a", &[0, 1]).await;
    noting(&store, 2, &seen, &wait).drain_now().await.unwrap();
    crate::transfer::copy(&store, &copied).await;
    for store in [store, copied] {
        let (queue, stream) = (jobs(&store), store.stream("stream").unwrap());
        for policy in [
            none.keep_done(Duration::from_secs(9)),
            none.group_limit(5),
            none,
        ] {
            queue.set_policy(policy).await.unwrap();
            assert!(queue.claim_one("w").await.unwrap().is_none(), "{policy:?}");
            assert_eq!(
                queue.policy().await.unwrap(),
                policy.group_limit(1).hold_on_dead()
            );
        }
        // Another kind of consumer orders no queue.
        store
            .stream("other")
            .unwrap()
            .save_offset("work", 1)
            .await
            .unwrap();
        assert!(stream.delete_consumer("work").await.unwrap());
        queue.set_policy(none).await.unwrap();
        assert_eq!(queue.policy().await.unwrap(), none);
    }
}

// Guarantees: K25
pub(super) async fn a_keyed_consumer_that_is_deleted_while_it_runs_stops<H: Harness>(h: &H) {
    let (store, seen) = (h.open().await, Seen::default());
    let stream = store.stream("stream").unwrap();
    publish(&store, "a", &[1, 2]).await;
    let source = stream.clone().typed().by_key(jobs(&store).slots(1));
    let worker = store.worker("w", (Arc::clone(&seen), stream.clone()));
    let worker = worker.handle(source, async |attempt, n: i64| {
        let (seen, stream) = &attempt.state;
        seen.lock().unwrap().push(n);
        if seen.lock().unwrap().len() == 2 {
            stream.delete_consumer("work").await?;
            stream.publish(&3).await?;
        }
        Ok(Done)
    });
    let summary = within(h, worker.run_until_idle(StopToken::new())).await;
    assert_eq!(summary.unwrap().stopped, 1);
    assert_eq!(*seen.lock().unwrap(), [1, 2]);
    assert_eq!(stream.consumers("", 9).await.unwrap(), []);
}

/// A worker that finds jobs without their order claims none of them before it has stored the order.
// Guarantees: KC10
pub(super) async fn keyed_order_is_stored_before_the_first_claim<H: Harness>(h: &H) {
    let (store, seen, wait) = (h.open().await, Seen::default(), Arc::new(Semaphore::new(0)));
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    for (key, numbers) in [("a", &[0, 1][..]), ("b", &[2])] {
        queue
            .clone()
            .typed()
            .each(numbers)
            .group(key)
            .send()
            .await
            .unwrap();
    }
    // While this transaction holds the consumer, the worker cannot register it.
    let mut tx = store.begin_tx().await.unwrap();
    tx.get_offset_tx("stream", "work").await.unwrap();
    let running = Running::start(noting(&store, 4, &seen, &wait));
    tokio::time::sleep(h.quiet_period()).await;
    tx.rollback().await.unwrap();
    eventually(h, async || seen.lock().unwrap().contains(&2).then_some(())).await;
    running.stop(h).await;
    assert_eq!(*seen.lock().unwrap(), [2]);
}

/// All instances together forward no more than the backlog, and continue when it has room.
// Guarantees: KC4
pub(super) async fn keyed_consumers_pause_at_their_backlog<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 8).await;
    jobs(&store).pause().await.unwrap();
    let worker = |store: &Store<H::Engine>| {
        let stream = store.stream("stream").unwrap().typed();
        let events = stream.by_key(jobs(store).slots(2)).max_backlog(5);
        store.worker("w", 0).handle_tx(events, copy)
    };
    let running = [h.open().await, h.open().await].map(|store| Running::start(worker(&store)));
    forwarded(h, &stream, 5).await;
    never(h, forwarded(h, &stream, 6)).await;
    worker(&store).drain_now().await.unwrap();
    assert_eq!(stream.get_offset("work").await.unwrap(), 5);
    jobs(&store).resume().await.unwrap();
    eventually(h, async || {
        (read_all(&store, "effects").await.len() >= 8).then_some(())
    })
    .await;
    for running in running {
        running.stop(h).await;
    }
    assert_eq!(
        numbers(&read_all(&store, "effects").await),
        Vec::from_iter(1..=8)
    );
}

/// A worker without room, with two handlers for one offset or without groups forwards nothing.
// Guarantees: KC5
pub(super) async fn keyed_consumers_that_cannot_work_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 1).await;
    let events = || stream.clone().typed().by_key(jobs(&store).slots(1));
    let worker = |events: alkstore::worker::ByKey<H::Engine, i64>| {
        store
            .worker("w", Seen::default())
            .handle(events, async |_, _| Ok(Done))
    };
    assert_invalid_argument(
        &error_of(worker(events().max_backlog(0)).drain_now().await),
        "max_backlog",
        0,
    );
    let error = error_of(
        worker(events())
            .handle_tx(stream.clone().typed().consumer("work"), note)
            .drain_now()
            .await,
    );
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    if !store.engine().has_policies() {
        let error = error_of(within(h, worker(events()).run(StopToken::new())).await);
        assert!(format!("{error:#}").contains("lacks policies"), "{error}");
    }
    assert_eq!(stream.get_offset("work").await.unwrap(), 0);
}

/// A key that makes steady progress keeps the backlog just below its limit. Later keys still get the idle slots.
// Guarantees: KC3
pub(super) async fn a_key_that_fills_the_backlog_blocks_no_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue.each(&[0; 480]).group("busy").send().await.unwrap();
    publish(&store, "busy", &[0; 420]).await;
    publish(&store, "other", &[1]).await;

    let (sender, mut handled) = tokio::sync::mpsc::unbounded_channel();
    let events = store.stream("stream").unwrap().typed();
    let events = events.by_key(queue.slots(8)).max_backlog(500);
    let worker = store.worker("w", sender);
    let running = Running::start(worker.handle(events, async |attempt, n| {
        tokio::time::sleep(Duration::from_millis(30)).await;
        Ok(attempt.state.send(n)?)
    }));
    let mut busy_events = 0;
    while within(h, handled.recv()).await == Some(0) {
        busy_events += 1;
        assert!(busy_events < 390, "the other key waits for the busy one");
    }
    running.stop(h).await;
}
