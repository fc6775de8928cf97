//! Attempts at jobs: their results, slots, wrappers and limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use alkstore::worker::{Done, Outcome, Summary};
use alkstore::{EnqueueOpts, Error, JobState, QueueOpts, StopToken};

use super::sources::Calls;
use super::{Running, all_ended, job, jobs, jobs_with_long_backoff, put};
use crate::Harness;
use crate::support::{assert_invalid_argument, error_of, eventually, within};

/// A worker runs the jobs that are there, and wakes for later ones of another process.
// Guarantees: K1
pub(super) async fn a_worker_runs_all_jobs<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let first = put(&jobs(&store), 0..20).await;
    let sum = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&sum));
    let worker = worker.handle(jobs(&store).slots(8), async |attempt, n| {
        assert!(attempt.worker_id.as_deref().unwrap().starts_with("w-"));
        attempt
            .state
            .fetch_add(usize::try_from(n)?, Ordering::SeqCst);
        Ok(Done)
    });
    let running = Running::start(worker);
    all_ended(h, &jobs(&store), &first).await;
    let later = put(&jobs(&other), [100]).await;
    all_ended(h, &jobs(&store), &later).await;
    assert_eq!(running.stop(h).await.done, 21);
    assert_eq!(sum.load(Ordering::SeqCst), 190 + 100);
}

/// Each result of a handler has its effect on the job.
// Guarantees: K2
pub(super) async fn a_handler_decides_about_its_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, 0..6).await;
    let worker = store.worker("w", ()).handle(queue.slots(1), async |_, n| {
        let hour = Duration::from_secs(3600);
        match n {
            0 => Ok(Outcome::Done),
            1 => Ok(Outcome::Snooze(hour)),
            2 => Ok(Outcome::Retry {
                after: hour,
                error: "busy".to_owned(),
            }),
            3 => Ok(Outcome::Fail {
                error: "wrong".to_owned(),
            }),
            4 => Err("failed".into()),
            _ => panic!("in the handler"),
        }
    });
    let running = Running::start(worker);
    eventually(h, async || {
        let last = job(&queue, ids[5]).await;
        last.last_error.is_some().then_some(())
    })
    .await;
    let summary = running.stop(h).await;
    assert_eq!(queue.get_job(ids[0]).await.unwrap(), None);
    let expected = [
        (ids[1], JobState::Pending, 0, None),
        (ids[2], JobState::Pending, 1, Some("busy")),
        (ids[3], JobState::Dead, 1, Some("wrong")),
        (ids[4], JobState::Pending, 1, Some("failed")),
        (
            ids[5],
            JobState::Pending,
            1,
            Some("the handler panicked: in the handler"),
        ),
    ];
    for (id, state, attempts, error) in expected {
        let job = job(&queue, id).await;
        assert_eq!((job.state, job.attempts), (state, attempts));
        assert_eq!(job.last_error.as_deref(), error);
    }
    let counts = (summary.done, summary.snoozed, summary.retried, summary.dead);
    assert_eq!(counts, (1, 1, 3, 1));
}

/// A payload of another type fails its own job only.
// Guarantees: K2
pub(super) async fn a_failed_handler_does_not_affect_other_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let opts = EnqueueOpts::default().max_attempts(1);
    let untyped = store.queue("work", QueueOpts::default()).unwrap();
    let wrong = untyped.enqueue("no number", opts).await.unwrap();
    let good = put(&queue, [1]).await;
    let worker = store.worker("w", ());
    let running = Running::start(worker.handle(queue.slots(2), async |_, _: i64| Ok(Done)));
    all_ended(h, &queue, &[good[0], wrong]).await;
    running.stop(h).await;
    let error = job(&queue, wrong).await.last_error.unwrap();
    assert!(error.contains("invalid type"), "{error}");
}

/// The handlers of a queue run at the same time, up to the number of slots, and those of another queue
/// do not wait for them.
// Guarantees: K1
pub(super) async fn a_worker_uses_its_slots_and_no_more<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..5).await;
    let other = store.queue("other", QueueOpts::default()).unwrap().typed();
    let release = StopToken::new();
    let active = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", (Arc::clone(&active), release.clone()));
    let worker = worker
        .handle(queue.slots(3), async |attempt, _| {
            let (active, release) = &attempt.state;
            active.fetch_add(1, Ordering::SeqCst);
            release.cancelled().await;
            Ok(Done)
        })
        .handle(other.slots(1), async |_, _: i64| Ok(Done));
    let running = Running::start(worker);
    let all_active = async || (active.load(Ordering::SeqCst) == 3).then_some(());
    eventually(h, all_active).await;
    let quick = put(&other, [1]).await;
    all_ended(h, &other, &quick).await;
    assert_eq!(active.load(Ordering::SeqCst), 3);
    assert_eq!(job(&queue, ids[3]).await.state, JobState::Pending);
    release.cancel();
    all_ended(h, &queue, &ids).await;
    assert_eq!(running.stop(h).await.done, 6);
}

/// An idle worker starts a delayed job and one whose claim has lapsed, without a wake.
// Guarantees: K1
pub(super) async fn a_delayed_job_starts_when_it_is_ready<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    // The delay ends with the current second, which may be at once. So only the engine's times can show an early start.
    let worker = store.worker("w", ());
    let running = Running::start(worker.handle(queue.slots(2), async |attempt, delay: i64| {
        match delay > 0 && attempt.claimed_at < Some(attempt.created_at + delay) {
            true => Ok(Outcome::Fail {
                error: "it started early".to_owned(),
            }),
            false => Ok(Outcome::Done),
        }
    }));
    let first = put(&queue, [0]).await;
    all_ended(h, &queue, &first).await;
    let delayed = queue
        .job(&1)
        .delay(Duration::from_secs(1))
        .send()
        .await
        .unwrap();
    all_ended(h, &queue, &[delayed]).await;
    assert_eq!(running.stop(h).await.done, 2);
}

/// The messages of an outbox are delivered by a worker as by `run_once`.
// Guarantees: K1
pub(super) async fn a_worker_delivers_the_messages_of_an_outbox<H: Harness>(h: &H) {
    let store = h.open().await;
    let outbox = store.outbox("letters").unwrap();
    let id = outbox
        .enqueue(&"hello", EnqueueOpts::default())
        .await
        .unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle(
        outbox.clone().typed().slots(1),
        async |message, text: String| {
            assert_eq!((&*message.queue, &*text), ("letters", "hello"));
            Ok(Done)
        },
    );
    let running = Running::start(worker);
    eventually(h, async || {
        outbox.get_job(id).await.unwrap().is_none().then_some(())
    })
    .await;
    assert_eq!(running.stop(h).await.done, 1);
}

/// A handler of batches gets several jobs at once and returns a result for each.
// Guarantees: K1
pub(super) async fn a_batch_has_a_result_for_each_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, 0..10).await;
    let sizes = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", ());
    let largest = Arc::clone(&sizes);
    let worker = worker.handle(queue.batches(5), async move |_, numbers| {
        largest.fetch_max(numbers.len(), Ordering::SeqCst);
        let results = numbers.iter().map(|n| match n {
            3 => Err("three".into()),
            _ => Ok(Done),
        });
        Ok(Vec::from_iter(results))
    });
    let running = Running::start(worker);
    let others: Vec<_> = ids.iter().copied().filter(|id| *id != ids[3]).collect();
    all_ended(h, &queue, &others).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.retried), (9, 1));
    assert_eq!(
        job(&queue, ids[3]).await.last_error.as_deref(),
        Some("three")
    );
    assert_eq!(sizes.load(Ordering::SeqCst), 5);
}

/// One worker can be the whole background life of a service.
// Guarantees: K1
pub(super) async fn a_worker_fires_schedules_and_sweeps<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let opts = alkstore::ScheduleOpts::default();
    let scheduled = store.schedule("tick", "@every 1h", "work", &7, opts);
    scheduled.await.unwrap();
    h.advance(3601);
    let keeps = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let keeps = store.queue("work", keeps).unwrap();
    let expiring = EnqueueOpts::default().delay(Duration::from_secs(9000));
    let expiring = expiring.expires(Duration::from_secs(1));
    let expired = keeps.enqueue(&1, expiring).await.unwrap();
    h.advance(2);
    let seen = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&seen));
    let worker = worker
        .handle(queue.slots(1), async |attempt, n: i64| {
            attempt.state.store(usize::try_from(n)?, Ordering::SeqCst);
            Ok(Done)
        })
        .sweep(Duration::from_millis(10));
    let running = Running::start(worker);
    eventually(h, async || (seen.load(Ordering::SeqCst) == 7).then_some(())).await;
    eventually(h, async || {
        queue
            .get_job(expired)
            .await
            .unwrap()
            .is_none()
            .then_some(())
    })
    .await;
    running.stop(h).await;
}

/// The application's wrapper sees the job before an attempt, and its result after it.
// Guarantees: K2
pub(super) async fn each_attempt_can_be_wrapped<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let result = |n| match n {
        1 => Ok(Done),
        _ => Err("not one".into()),
    };
    for in_batch in [false, true] {
        let ids = put(&queue, [1, 2]).await;
        let seen = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&seen);
        let worker = store.worker("w", ());
        let worker = match in_batch {
            false => worker.handle(queue.slots(1), move |_, n| async move { result(n) }),
            true => worker.handle(queue.batches(2), async move |_, numbers| {
                Ok(Vec::from_iter(numbers.into_iter().map(result)))
            }),
        };
        let worker = worker.around(move |job, attempt| {
            let count = Arc::clone(&count);
            async move {
                let result = attempt.await;
                let n: i64 = job.payload_as()?;
                assert_eq!(result.is_ok(), n == 1);
                count.fetch_add(1, Ordering::SeqCst);
                result.or(Ok(Outcome::Done))
            }
        });
        let running = Running::start(worker);
        all_ended(h, &queue, &ids).await;
        assert_eq!(running.stop(h).await.done, 2);
        assert_eq!(seen.load(Ordering::SeqCst), 2);
    }
}

/// Job 1 passes through both wrappers, the outer one refuses job 2, and the inner one panics at job 3.
// Guarantees: K17
pub(super) async fn a_second_wrapper_wraps_the_first<H: Harness>(h: &H) {
    const OUTER: i64 = 10;
    const INNER: i64 = 20;
    const HANDLER: i64 = 30;
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, [1, 2, 3]).await;
    let calls = Calls::default();
    let (inner, outer) = (calls.clone(), calls.clone());
    let worker = store
        .worker("w", calls.clone())
        .handle(queue.slots(1), async |attempt, n| {
            attempt.state.add(&[HANDLER, n]);
            Ok(Done)
        })
        .around(move |job, attempt| {
            let n: i64 = job.payload_as().unwrap();
            inner.add(&[INNER, n]);
            assert_ne!(n, 3);
            attempt
        })
        .around(move |job, attempt| {
            let outer = outer.clone();
            async move {
                let n: i64 = job.payload_as()?;
                outer.add(&[OUTER, n]);
                if n != 2 {
                    let result = attempt.await;
                    assert_eq!(result.is_err(), n == 3);
                }
                Ok(Outcome::Done)
            }
        });
    let error = error_of(within(h, worker.drain_now()).await);
    assert!(matches!(error, Error::HandlerPanicked { .. }), "{error:?}");
    for id in ids {
        assert_eq!(queue.get_job(id).await.unwrap(), None);
    }
    let expected = [
        [OUTER, 1],
        [INNER, 1],
        [HANDLER, 1],
        [OUTER, 2],
        [OUTER, 3],
        [INNER, 3],
    ];
    assert_eq!(calls.all(), expected);
}

/// An attempt that does not end in time, and not after its token was cancelled, has failed.
// Guarantees: K2
pub(super) async fn an_attempt_over_its_limit_fails<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, [1]).await;
    let short = Duration::from_millis(5);
    let worker =
        store
            .worker("w", ())
            .handle(queue.slots(1).run_limit(short), async |attempt, _| {
                attempt.cancel.cancelled().await;
                std::future::pending::<()>().await;
                Ok(Done)
            });

    let running = Running::start(worker.abort_after(short));
    let error = eventually(h, async || job(&queue, ids[0]).await.last_error).await;
    assert_eq!(error, "timed out after 5ms");
    assert_eq!(running.stop(h).await.retried, 1);
}

/// `cancel_running` cancels the token of the attempt in another process.
// Guarantees: K3
pub(super) async fn a_cancelled_job_cancels_its_attempt<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = jobs(&store);
    let ids = put(&queue, [1]).await;
    let (started, ended) = (StopToken::new(), StopToken::new());
    let worker = store.worker("w", (started.clone(), ended.clone()));
    let worker = worker.handle(queue.slots(1), async |attempt, _| {
        attempt.state.0.cancel();
        attempt.cancel.cancelled().await;
        attempt.state.1.cancel();
        Ok(Done)
    });
    let running = Running::start(worker);
    within(h, started.cancelled()).await;
    assert!(jobs(&other).cancel_running(ids[0]).await.unwrap());
    within(h, ended.cancelled()).await;
    let summary = running.stop(h).await;
    assert_eq!(summary.lost, 1);
}

/// A worker with senseless options does not start.
// Guarantees: K7
pub(super) async fn invalid_workers_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let run = |slots, times, label: &str| {
        let mut worker = store.worker(label, ());
        for _ in 0..times {
            worker = worker.handle(queue.slots(slots), async |_, _: i64| Ok(Done));
        }
        worker.run(StopToken::new())
    };
    let error = error_of(run(0, 1, "w").await);
    assert_invalid_argument(&error, "slots", 0);
    let error = error_of(run(1, 2, "w").await);
    assert!(matches!(
        error,
        Error::InvalidArgument {
            argument: "queue",
            ..
        }
    ));
    let error = error_of(run(1, 1, &"w".repeat(255)).await);
    assert!(matches!(error, Error::InvalidName { .. }), "{error:?}");
    let error = error_of(run(1, 1, "").await);
    assert!(matches!(error, Error::InvalidName { .. }), "{error:?}");
    let worker = store.worker("w", ()).sweep(Duration::ZERO);
    assert_invalid_argument(&error_of(worker.drain_now().await), "interval", 0);
    let stop = StopToken::new();
    stop.cancel();
    put(&queue, [1]).await;
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async |_, _: i64| Ok(Done));
    let summary = within(h, worker.run(stop)).await.unwrap();
    assert_eq!(
        summary,
        Summary::default(),
        "it was stopped before the start"
    );
}
