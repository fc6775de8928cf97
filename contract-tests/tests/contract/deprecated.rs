//! Checks that each deprecated wrapper forwards its arguments. Behaviour is tested through the
//! replacements.
#![allow(deprecated, reason = "the deprecated methods are the subject")]
#![allow(clippy::unwrap_used, reason = "these are tests")]

use alkstore::testing::Clock;
use alkstore::worker::{Attempt, ConsumerOpts, Done, Failure, Worker};
use alkstore::{
    EnqueueOpts, Error, HOUR, JobState, MINUTE, OnConflict, QueueOpts, StopToken, Store, Stream,
    StreamEvent, Tx, TypedQueue,
};
use alkstore_contract_tests::Harness;
use alkstore_contract_tests::reference::{Database, Reference, ReferenceHarness};

type Queue = TypedQueue<Reference, i64>;

/// Returns a store with an empty queue and a stream of three events.
async fn setup() -> (Store<Reference>, Queue, Stream<Reference>) {
    let store = Store::new(Reference::new(Database::on_tokio_time()));
    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    let stream = store.stream("events").unwrap();
    stream.publish_batch(&[(None, 1); 3]).await.unwrap();
    (store, queue, stream)
}

async fn accept<C>(_: &mut Tx<Reference>, _: C, _: i64) -> Result<Done, Failure> {
    Ok(Done)
}

async fn done(worker: Worker<Reference, ()>) -> u64 {
    worker.drain().await.unwrap().done
}

#[tokio::test(start_paused = true)]
async fn queue_registrations_run_jobs() {
    let (store, queue, _) = setup().await;
    let worker = || store.worker("w", ());
    for worker in [
        worker().queue(&queue, 2, async |_, _| Ok(Done)),
        worker().queue_tx(&queue, 2, accept),
        worker().queue_tx_fn(&queue, 2, async |_, _, _| Ok(Done)),
    ] {
        queue
            .enqueue_batch(&[1, 2, 3], EnqueueOpts::default())
            .await
            .unwrap();
        assert_eq!(done(worker).await, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn batch_has_a_result_for_each_job() {
    let (store, queue, _) = setup().await;
    let ids = queue.each(&[1, 2, 3]).send().await.unwrap();
    let worker = store.worker("w", ()).batch(&queue, 3, async |jobs| {
        assert_eq!(jobs.len(), 3);
        jobs.iter()
            .map(|(_, n)| if *n == 2 { Err("two".into()) } else { Ok(Done) })
            .collect()
    });
    assert_eq!(done(worker).await, 2);
    let failed = queue.get_job(ids[1]).await.unwrap().unwrap();
    assert_eq!(failed.last_error.as_deref(), Some("two"));
}

#[tokio::test(start_paused = true)]
async fn outbox_delivers_messages() {
    let (store, ..) = setup().await;
    let outbox = store.outbox("mail").unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    outbox
        .enqueue_tx(&mut tx, &1, EnqueueOpts::default())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let worker = store
        .worker("w", ())
        .outbox(&outbox, 1, async |_, _: i64| Ok(Done));
    assert_eq!(done(worker).await, 1);
}

#[tokio::test(start_paused = true)]
async fn stream_registrations_consume_events() {
    async fn accept_three(
        _: &mut Tx<Reference>,
        (): (),
        events: Vec<(StreamEvent, i64)>,
    ) -> Result<Done, Failure> {
        assert_eq!(events.len(), 3);
        Ok(Done)
    }
    let (store, queue, stream) = setup().await;
    let other = store.queue("other", QueueOpts::default()).unwrap().typed();
    let worker = || store.worker("w", ());
    for worker in [
        worker().stream(&stream, "a", accept),
        worker().stream_fn(&stream, "b", async |_, _, _: i64| Ok(Done)),
        worker().stream_batch(&stream, "c", ConsumerOpts::default().batch(3), accept_three),
        worker().stream_by_key(&stream, &queue, 2, async |_, _| Ok(Done)),
        worker().stream_by_key_tx(&stream, &other, 2, accept),
    ] {
        assert_eq!(done(worker).await, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_with_stops_or_skips_as_configured() {
    let (store, queue, stream) = setup().await;
    stream.publish("not a number").await.unwrap();
    let worker = |opts| {
        store
            .worker("w", ())
            .stream_with(&stream, "c", opts, accept)
    };
    let opts = ConsumerOpts::default().max_attempts(2);
    let summary = worker(opts.clone()).run(StopToken::new()).await.unwrap();
    assert_eq!((summary.done, summary.retried, summary.stopped), (3, 1, 1));

    let opts = opts.skip_opts(QueueOpts::default().max_attempts(20));
    let error = worker(opts.clone()).drain().await.unwrap_err();
    assert!(error.to_string().contains("skip_to"), "{error}");
    assert_eq!(worker(opts.skip_to("work")).drain().await.unwrap().dead, 1);
    assert_eq!(
        queue.claim_one("w").await.unwrap().unwrap().max_attempts,
        20
    );
}

#[tokio::test(start_paused = true)]
async fn max_backlog_applies_to_consumers_by_key() {
    let (store, queue, stream) = setup().await;
    queue.pause().await.unwrap();
    let worker = |jobs| {
        store
            .worker("w", ())
            .max_backlog(jobs)
            .stream_by_key_tx(&stream, &queue, 1, accept)
    };
    assert!(worker(0).drain().await.is_err());
    assert_eq!(done(worker(2)).await, 0);
    assert_eq!(stream.get_offset("work").await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn run_limit_applies_to_queues() {
    let (store, queue, _) = setup().await;
    let id = queue.job(&1).send().await.unwrap();
    let hang = |_, _| std::future::pending::<Result<Done, Failure>>();
    done(
        store
            .worker("w", ())
            .run_limit(MINUTE)
            .queue(&queue, 1, hang),
    )
    .await;
    let job = queue.get_job(id).await.unwrap().unwrap();
    assert_eq!(job.last_error.as_deref(), Some("timed out after 60s"));
}

/// Runs in real time, because automatic prefetch measures how long claims take.
#[tokio::test]
async fn queue_prefetches_only_with_prefetch_auto() {
    for auto in [false, true] {
        let (store, queue, _) = setup().await;
        let ids = queue.each(&Vec::from_iter(0..400)).send().await.unwrap();
        let stop = StopToken::new();
        let prefetched = StopToken::new();
        let state = (queue.clone(), ids, stop.clone(), prefetched.clone());
        let worker = store
            .worker("w", state)
            .queue(&queue, 1, async |attempt: Attempt<_>, n| {
                let (queue, ids, stop, prefetched) = &attempt.state;
                if n == 399 {
                    stop.cancel();
                } else if n % 10 == 9 {
                    let next = queue.get_job(ids[usize::try_from(n + 1)?]).await?;
                    if next.unwrap().state == JobState::Processing {
                        prefetched.cancel();
                    }
                }
                Ok(Done)
            });
        let worker = if auto { worker.prefetch_auto() } else { worker };
        worker.run(stop).await.unwrap();
        assert_eq!(prefetched.is_cancelled(), auto);
    }
}

#[tokio::test]
async fn drain_through_advances_any_clock() {
    let harness = ReferenceHarness::new().await;
    let store = harness.open().await;
    let queue = store.queue("work", QueueOpts::default()).unwrap().typed();
    queue.job(&1).delay(MINUTE).send().await.unwrap();
    let worker = store
        .worker("w", ())
        .queue(&queue, 1, async |_, _| Ok(Done));
    assert_eq!(
        worker
            .drain_through(&harness.clock(), HOUR)
            .await
            .unwrap()
            .done,
        1
    );
    let unrelated = Clock::new();
    worker.drain_through(&unrelated, HOUR).await.unwrap();
    assert_eq!(unrelated.offset_seconds(), 3600);
}

#[tokio::test(start_paused = true)]
async fn typed_enqueues_keep_their_options() {
    let (store, queue, _) = setup().await;
    let opts = || EnqueueOpts::default().priority(7);
    let keep = OnConflict::Keep;
    queue.enqueue(&1, opts()).await.unwrap();
    let first = queue
        .enqueue_unique("a", &2, opts().unique_for(HOUR), keep)
        .await
        .unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    queue.enqueue_tx(&mut tx, &3, opts()).await.unwrap();
    queue
        .enqueue_unique_tx(&mut tx, "b", &4, opts(), keep)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let jobs = queue.claim_batch("w", 9).await.unwrap();
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.priority)), [7; 4]);
    queue.ack_batch(&jobs).await.unwrap();
    let again = queue.enqueue_unique("a", &5, opts(), keep).await.unwrap();
    assert_eq!(again.id, first.id);
}

#[tokio::test]
async fn with_lock_holds_the_lock() {
    let (store, ..) = setup().await;
    let body = async |_: &_| Ok::<_, Error>(store.try_lock("door", "other", 60).await?.is_none());
    assert_eq!(store.with_lock("door", 60, body).await.unwrap(), Some(true));
}

#[test]
fn visibility_timeout_is_the_lease() {
    assert_eq!(
        QueueOpts::default().visibility_timeout(HOUR),
        QueueOpts::default().lease(HOUR)
    );
}
