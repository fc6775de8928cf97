use alkstore::Tx;
use alkstore::worker::{Failure, Received, SkippedEvent};

use super::*;
use crate::support::{count_rows, filled};

/// Inserts a row for an event in its transaction. The state is the number of times that the event 3
/// fails.
async fn project<H: Harness>(
    tx: &mut Tx<H::Engine>,
    event: Received<Arc<AtomicUsize>>,
    n: i64,
) -> Result<Done, Failure> {
    assert_eq!(event.offset, n);
    H::insert_row(tx.connection(), &n.to_string()).await?;
    let failures = &event.state;
    let fails = |left: usize| left.checked_sub(1);
    if n == 3
        && failures
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, fails)
            .is_ok()
    {
        return Err("not yet".into());
    }
    Ok(Done)
}

pub(super) async fn processed<H: Harness>(h: &H, store: &Store<H::Engine>, offset: i64) {
    let stream = store.stream("stream").unwrap();
    eventually(h, async || {
        let saved = stream.get_offset("billing").await.unwrap();
        (saved == offset).then_some(())
    })
    .await;
}

/// Two instances of a consumer process each event once. The business rows have unique keys, so a second
/// effect would be an error.
// Guarantees: K6
pub(super) async fn a_consumer_processes_each_event_once<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let stream = filled(&stores[0], 10).await;
    let running = stores.iter().map(|store| {
        let worker = store.worker("w", Arc::default());
        Running::start(worker.handle_tx(
            store.stream("stream").unwrap().typed().consumer("billing"),
            project::<H>,
        ))
    });
    let running: Vec<_> = running.collect();
    processed(h, &stores[0], 10).await;
    stream.publish(&11).await.unwrap();
    processed(h, &stores[0], 11).await;
    let mut summary = Summary::default();
    for running in running {
        let one = running.stop(h).await;
        summary.done += one.done;
        summary.retried += one.retried;
    }
    assert_eq!((summary.done, summary.retried), (11, 0));
    assert_eq!(count_rows::<H>(&stores[0]).await, 11);
}

/// An event that fails is tried again before any later one.
// Guarantees: K6
pub(super) async fn an_event_is_tried_again_in_its_place<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 5).await;
    let failures = Arc::new(AtomicUsize::new(1));
    let calls = super::sources::Calls::default();
    let seen = calls.clone();
    let worker = store.worker("w", failures);
    let running = Running::start(
        worker.handle_tx(billing(&store), async move |tx, event, n| {
            seen.add(&[n]);
            project::<H>(tx, event, n).await
        }),
    );
    processed(h, &store, 5).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.retried), (5, 1));
    assert_eq!(calls.all().concat(), [1, 2, 3, 3, 4, 5]);
}

/// After its last attempt an event is skipped into a queue.
// Guarantees: K6
pub(super) async fn an_event_can_be_skipped<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 4).await;
    let worker = store.worker("w", Arc::new(AtomicUsize::new(9)));
    let worker = worker.handle_tx(skipping(&store, 1), project::<H>);
    let running = Running::start(worker);
    processed(h, &store, 4).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.dead), (3, 1));
    assert_eq!(count_rows::<H>(&store).await, 3);
    let skipped = store.queue("skipped", QueueOpts::default()).unwrap();
    let skipped = skipped.claim_one("w").await.unwrap().unwrap();
    let skipped: SkippedEvent = skipped.payload_as().unwrap();
    let parts = (&*skipped.stream, &*skipped.consumer, skipped.offset);
    assert_eq!(parts, ("stream", "billing", 3));
    assert_eq!(skipped.error, "not yet");
}

/// The job has the payload, the key and the headers, whatever the store's limit for new payloads.
// Guarantees: K6
pub(super) async fn a_skipped_event_outlasts_a_trim<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap().typed();
    let event = stream
        .event(&"no number")
        .key("ada")
        .header("tenant", "acme");
    event.send().await.unwrap();
    let headers = [("tenant", "acme")].into_iter().collect();
    let worker = store
        .clone()
        .with_payload_limit(20)
        .worker("w", Seen::default());
    let worker = worker.handle_tx(skipping(&store, 1), note);
    assert_eq!(worker.drain_now().await.unwrap().dead, 1);
    assert_eq!(stream.trim_to(1).await.unwrap(), 1);
    let queue = store.queue("skipped", QueueOpts::default()).unwrap();
    let job = queue.claim_one("w").await.unwrap().unwrap();
    let event = job.payload_as::<SkippedEvent>().unwrap().event.unwrap();
    assert_eq!(event.payload_as::<String>().unwrap(), "no number");
    assert_eq!(
        (event.key.as_deref(), event.headers),
        (Some("ada"), headers)
    );
    let earlier = r#"{"stream":"s","consumer":"c","offset":1,"error":"bad"}"#;
    assert_eq!(
        serde_json::from_str::<SkippedEvent>(earlier).unwrap().event,
        None
    );
}

pub(super) type Seen = Arc<std::sync::Mutex<Vec<i64>>>;

pub(super) async fn note<E: Engine>(
    _: &mut Tx<E>,
    event: Received<Seen>,
    n: i64,
) -> Result<Done, Failure> {
    event.state.lock().unwrap().push(n);
    Ok(Done)
}

/// A consumer that has not got past its first event is listed, so that a trim can wait for it.
// Guarantees: K9
pub(super) async fn a_consumer_is_listed_from_its_start<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish("no number").await.unwrap();
    let worker = store.worker("w", Seen::default());
    let running =
        Running::start(worker.handle_tx(stream.clone().typed().consumer("billing"), note));
    let listed = eventually(h, async || stream.consumers("", 9).await.unwrap().pop()).await;
    assert_eq!((&*listed.consumer, listed.offset), ("billing", 0));
    running.stop(h).await;
    assert!(stream.delete_consumer("billing").await.unwrap());
    assert_eq!(stream.consumers("", 9).await.unwrap(), []);
}

/// Starting over would repeat the effects of every event.
// Guarantees: K25
pub(super) async fn a_consumer_that_is_deleted_while_it_runs_stops<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = filled(&store, 3).await;
    for kind in ["tx", "skipping", "plain"] {
        stream.save_offset("billing", 1).await.unwrap();
        let seen = Seen::default();
        let worker = store.worker("w", Arc::clone(&seen));
        let worker = match kind {
            "tx" => worker.handle_tx(billing(&store), note),
            "skipping" => worker.handle_tx(skipping(&store, 1), note),
            _ => worker.handle(billing(&store), async |event, n| {
                event.state.lock().unwrap().push(n);
                Ok(Done)
            }),
        };
        let running = tokio::spawn(worker.run(StopToken::new()));
        processed(h, &store, stream.publish(&0).await.unwrap()).await;
        // A rewind to the start isn't a deletion.
        assert!(stream.rewind("billing", 0).await.unwrap());
        processed(h, &store, stream.publish(&0).await.unwrap()).await;

        seen.lock().unwrap().clear();
        assert!(stream.delete_consumer("billing").await.unwrap());
        stream.publish(&9).await.unwrap();
        let summary = within(h, running).await.unwrap().unwrap();
        assert_eq!(summary.stopped, 1, "{kind}");
        assert!(seen.lock().unwrap().iter().all(|n| *n == 9), "{kind}");
        assert_eq!(stream.consumers("", 9).await.unwrap(), [], "{kind}");
    }
}

/// The standby has long been idle when the consumer makes its first progress.
// Guarantees: K25
pub(super) async fn a_standby_stops_when_a_new_consumer_is_deleted<H: Harness>(h: &H) {
    let (store, seen) = (h.open().await, Seen::default());
    let stream = store.stream("stream").unwrap();
    let workers = ["a", "b"].map(|name| {
        let worker = store.worker(name, Arc::clone(&seen));
        let worker = worker.handle(billing(&store), async |event, n| {
            event.state.lock().unwrap().push(n);
            Ok(Done)
        });
        tokio::spawn(worker.run(StopToken::new()))
    });
    tokio::time::sleep(Duration::from_secs(7)).await;
    processed(h, &store, stream.publish(&1).await.unwrap()).await;
    // A standby looks about once a second.
    tokio::time::sleep(Duration::from_secs(4)).await;

    assert!(stream.delete_consumer("billing").await.unwrap());
    stream.publish(&9).await.unwrap();
    for worker in workers {
        assert_eq!(within(h, worker).await.unwrap().unwrap().stopped, 1);
    }
    let seen = seen.lock().unwrap();
    assert_eq!(seen.iter().filter(|n| **n == 1).count(), 1);
}

/// The summary counts a consumer that gives up. Its next start has all attempts again.
// Guarantees: K9
pub(super) async fn a_consumer_that_stops_at_an_event_is_counted<H: Harness>(h: &H) {
    let store = h.open().await;
    filled(&store, 3).await;
    for done in [2, 0] {
        let worker = store.worker("w", Arc::new(AtomicUsize::new(9)));
        let worker = worker.handle_tx(billing(&store).stop_after(2), project::<H>);
        let summary = within(h, worker.run(StopToken::new())).await.unwrap();
        assert_eq!(
            (summary.done, summary.retried, summary.stopped),
            (done, 1, 1)
        );
    }
}

/// The job of a skipped event has the queue options that the consumer names.
// Guarantees: K9
pub(super) async fn a_skipped_event_has_the_queue_options_of_its_consumer<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.publish("no number").await.unwrap();
    let skipped = store
        .queue("work", QueueOpts::default().max_attempts(20))
        .unwrap();
    let consumer = billing(&store).skip_after(1, &skipped.typed());
    let worker = store.worker("w", Seen::default()).handle_tx(consumer, note);
    assert_eq!(worker.drain_now().await.unwrap().dead, 1);
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    assert_eq!(
        queue.claim_one("w").await.unwrap().unwrap().max_attempts,
        20
    );
}

/// A rewind from another process replays without a further publish, once over all instances, also if
/// they are at work.
// Guarantees: KC7
pub(super) async fn a_running_consumer_follows_a_rewind<H: Harness>(h: &H) {
    let (store, seen) = (h.open().await, Seen::default());
    let stream = filled(&store, 30).await;
    let running = [(h.open().await, 1), (h.open().await, 4)].map(|(store, batch)| {
        let worker = store.worker("w", Arc::clone(&seen));
        Running::start(worker.handle_tx(billing(&store).per_commit(batch), note))
    });
    eventually(h, async || {
        stream.rewind("billing", 0).await.unwrap().then_some(())
    })
    .await;
    processed(h, &store, 30).await;
    let both = std::mem::take(&mut *seen.lock().unwrap());
    let before = (1..).take(both.len() - 30);
    assert_eq!(both, Vec::from_iter(before.chain(1..=30)));
    tokio::time::sleep(h.quiet_period()).await;
    assert!(stream.rewind("billing", 27).await.unwrap());
    processed(h, &store, 30).await;
    for running in running {
        running.stop(h).await;
    }
    assert_eq!(*seen.lock().unwrap(), [28, 29, 30]);
}
