//! The builder of jobs, and the cancels of handles.

use std::time::{Duration, SystemTime};

use alkstore::EnqueueOutcome::{Kept, New, Replaced, WillRunAgain};
use alkstore::{
    DAY, Engine, Error, HOUR, Job, MINUTE, OnConflict, QueueOpts, Result, SECOND, Store, TypedQueue,
};

use crate::Harness;
use crate::support::{error_of, read_all};

fn numbers<E: Engine>(store: &Store<E>) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().lease(DAY).max_attempts(7);
    store.queue("work", opts).unwrap().typed()
}

async fn stored<E: Engine>(queue: &TypedQueue<E, i64>, id: i64) -> Job {
    queue.get_job(id).await.unwrap().unwrap()
}

async fn ready<E: Engine>(queue: &TypedQueue<E, i64>) -> Vec<i64> {
    let jobs = queue.claim_batch("w", 99).await.unwrap();
    jobs.iter().map(|job| job.payload_as().unwrap()).collect()
}

/// A job of the builder has the options of its queue or outbox, in any kind of transaction and outside.
// Guarantees: H1
pub(super) async fn a_built_job_has_the_options_of_its_handle<H: Harness>(h: &H) {
    let store = h.open().await;
    let outbox = store.outbox_with("work", QueueOpts::default().lease(DAY).max_attempts(7));
    for queue in [numbers(&store), outbox.unwrap().typed()] {
        let mut ids = vec![
            queue
                .job(&1)
                .priority(5)
                .header("a", "b")
                .send()
                .await
                .unwrap(),
        ];
        let mut tx = store.begin_tx().await.unwrap();
        ids.extend(queue.each(&[2, 3]).send_tx(&mut tx).await.unwrap());
        ids.push(
            queue
                .job(&4)
                .send_tx(&mut store.join_tx(tx.connection()))
                .await
                .unwrap(),
        );
        assert!(queue.each(&[]).send_tx(&mut tx).await.unwrap().is_empty());
        tx.commit().await.unwrap();
        let mut tx = store.begin_tx().await.unwrap();
        queue.each(&[8, 9]).send_tx(&mut tx).await.unwrap();
        tx.rollback().await.unwrap();
        for id in &ids {
            let job = stored(&queue, *id).await;
            assert_eq!(
                (job.visibility_timeout_s, job.max_attempts, &*job.queue),
                (86_400, 7, "work")
            );
        }
        let first = stored(&queue, ids[0]).await;
        assert_eq!((first.priority, first.headers.get("a")), (5, Some("b")));
        assert_eq!(ready(&queue).await, [1, 2, 3, 4]);
    }
}

/// Each job of one call can have a key and a group of its own.
// Guarantees: H1
pub(super) async fn built_jobs_have_keys_and_groups_of_their_own<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, mut tx) = (numbers(&store), store.begin_tx().await.unwrap());
    let jobs = queue.each(&[11, 22, 31]).group_by(|n| (n / 10).to_string());
    let jobs = jobs.unique_by(|n| (n % 10).to_string(), OnConflict::Keep);
    let jobs = jobs.send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(
        Vec::from_iter(jobs.iter().map(|job| job.outcome)),
        [New, New, Kept]
    );
    for (job, name) in std::iter::zip(&jobs, ["1", "2", "1"]) {
        let job = stored(&queue, job.id).await;
        assert_eq!(
            (job.group.as_deref(), job.unique_key.as_deref()),
            (Some(name), Some(name))
        );
    }
}

/// No job of the builder is ready or expires before its time, by the clock that the store tells.
// Guarantees: H2
pub(super) async fn a_built_job_is_never_early<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = numbers(&store);
    h.advance(86_400);
    assert!(store.now().await.unwrap() > SystemTime::now() + 23 * HOUR);
    for time in [
        Duration::from_millis(1),
        SECOND,
        Duration::from_millis(1999),
        HOUR,
    ] {
        let (before, expiry) = (store.now().await.unwrap(), time + Duration::from_nanos(1));
        let delayed = queue
            .job(&1)
            .delay(time)
            .expires(expiry)
            .send()
            .await
            .unwrap();
        let timed = queue
            .job(&1)
            .run_at(before + time)
            .expires(expiry)
            .send()
            .await
            .unwrap();
        let after = store.now().await.unwrap();
        for id in [delayed, timed] {
            let job = stored(&queue, id).await;
            assert!(
                (before + time..after + time + 2 * SECOND).contains(&job.run_time()),
                "the job must be ready {time:?} after its enqueue: {job:?}"
            );
            assert!(
                job.expiry_time()
                    .is_none_or(|at| at >= before + expiry && at > job.run_time())
            );
        }
    }
    let now = stored(
        &queue,
        queue.job(&1).delay(Duration::ZERO).send().await.unwrap(),
    )
    .await;
    assert_eq!(now.run_at, now.created_at);
    let never = queue.job(&1).delay(Duration::MAX).send().await.unwrap();
    assert_eq!(stored(&queue, never).await.run_at, i64::MAX);
}

/// The builder refuses options that contradict each other, and stores nothing.
// Guarantees: H2
pub(super) async fn the_builder_refuses_senseless_options<H: Harness>(h: &H) {
    fn argument<T>(result: Result<T>) -> &'static str {
        match error_of(result) {
            Error::InvalidArgument { argument, .. } => argument,
            other => panic!("{other}"),
        }
    }
    let store = h.open().await;
    let (queue, later) = (numbers(&store), store.now().await.unwrap() + HOUR);
    let job = || queue.job(&1);
    let refused = [
        argument(job().delay(HOUR).expires(HOUR).send().await),
        argument(job().run_at(later).expires(MINUTE).send().await),
        argument(job().debounce("k", HOUR, DAY).expires(MINUTE).send().await),
        argument(job().delay(HOUR).run_at(later).send().await),
        argument(job().debounce("k", HOUR, DAY).delay(HOUR).send().await),
        argument(job().debounce("k", HOUR, MINUTE).send().await),
        argument(job().unique_for(HOUR).send().await),
        argument(job().debounce("k", HOUR, DAY).unique_for(HOUR).send().await),
        argument(job().max_attempts(0).send().await),
    ];
    assert_eq!(
        refused.join(" "),
        "expires expires expires delay delay longest unique_for unique_for max_attempts"
    );
    let blank = queue
        .each(&[1, 2])
        .unique_by(|n| if *n == 1 { "k" } else { " " }, OnConflict::Keep);
    assert!(matches!(
        error_of(blank.send().await),
        Error::InvalidName { .. }
    ));
    h.advance(2 * 86_400);
    assert_eq!(ready(&queue).await, [0; 0]);
}

/// A debounced job runs after a quiet time or at the latest time, with the last payload, and never twice at once.
// Guarantees: H3
pub(super) async fn a_debounced_job_waits_for_quiet_but_not_for_ever<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = numbers(&store);
    let call = async |n: i64| {
        let mut tx = store.begin_tx().await.unwrap();
        let mut outcomes = Vec::new();
        for n in [0, n] {
            let job = queue
                .job(&n)
                .debounce("k", 10 * MINUTE, HOUR)
                .send_tx(&mut tx);
            outcomes.push(job.await.unwrap().outcome);
        }
        tx.commit().await.unwrap();
        outcomes[0]
    };
    assert_eq!(call(1).await, New);
    h.advance(540);
    assert_eq!(call(2).await, Replaced);
    h.advance(540);
    assert_eq!(ready(&queue).await, [0; 0]);
    h.advance(120);
    let mut running = queue.claim_one("w").await.unwrap();
    assert_eq!(running.as_ref().unwrap().payload, b"2");
    // The hour counts from the first call during the run, before and after the end of that.
    for n in 1..=7 {
        assert_eq!(call(n).await, if n <= 4 { WillRunAgain } else { Replaced });
        assert_eq!(ready(&queue).await, [0; 0], "after {n} calls");
        if n == 4 {
            assert!(running.take().unwrap().ack().await.unwrap());
        }
        h.advance(540);
    }
    let last = queue.each(&[8]).debounce_by(|_| "k", 10 * MINUTE, HOUR);
    last.send().await.unwrap();
    let failing = queue.claim_one("w").await.unwrap().unwrap();
    assert_eq!(failing.payload, b"8");
    assert!(failing.retry("no", Some(0)).await.unwrap());
    assert_eq!((call(9).await, ready(&queue).await), (Replaced, vec![]));
}

/// The handle of a queue or an outbox cancels by id and by key, also with the commit of a transaction.
// Guarantees: H1
pub(super) async fn a_handle_cancels_by_id_and_by_key<H: Harness>(h: &H) {
    let store = h.open().await;
    for queue in [numbers(&store), store.outbox("work").unwrap().typed()] {
        let jobs = queue
            .each(&[1, 2, 3, 4])
            .unique_by(i64::to_string, OnConflict::Keep);
        let first = jobs.send().await.unwrap()[0].id;
        for commits in [false, true] {
            let mut tx = store.begin_tx().await.unwrap();
            assert!(queue.cancel_tx(&mut tx, first).await.unwrap());
            assert!(queue.cancel_unique_tx(&mut tx, "2").await.unwrap());
            if commits {
                tx.commit().await
            } else {
                tx.rollback().await
            }
            .unwrap();
        }
        assert!(queue.cancel_unique("3").await.unwrap());
        assert!(!queue.cancel_unique("3").await.unwrap());
        assert_eq!(ready(&queue).await, [4]);
    }
}

/// A typed stream publishes events outside of a transaction, and appends them in one.
// Guarantees: H1
pub(super) async fn a_typed_stream_sends_events_as_a_queue_does_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("s").unwrap().typed::<i64>();
    assert_eq!(stream.event(&1).key("1").send().await.unwrap(), 1);
    assert_eq!(
        stream
            .each(&[2, 3])
            .key_by(i64::to_string)
            .send()
            .await
            .unwrap(),
        [2, 3]
    );
    let mut tx = store.begin_tx().await.unwrap();
    let events = stream.each(&[4, 5]).key_by(i64::to_string).header("a", "b");
    events.send_tx(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    let events = read_all(&store, "s").await;
    let keys = Vec::from_iter(events.iter().filter_map(|event| event.key.as_deref()));
    assert_eq!(
        (keys.concat(), events[4].headers.get("a")),
        ("12345".into(), Some("b"))
    );
}
