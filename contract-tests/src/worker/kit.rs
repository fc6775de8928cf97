use std::time::SystemTime;

use alkstore::testing::Clock;
use alkstore::worker::Failure;
use alkstore::{HOUR, MINUTE, Policy, SECOND};

use super::*;
use crate::Extension;
use crate::support::filled;

const MILLISECOND: Duration = Duration::from_millis(1);

/// A drain returns each failed attempt at a job or an event, with its source and text.
// Guarantees: K8
pub(super) async fn a_drain_lists_its_failures<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, stream) = (jobs(&store), filled(&store, 1).await.typed::<i64>());
    let id = queue.job(&1).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(queue.slots(1), async |_, attempt, _| {
        match attempt.attempts {
            1 => Err("busy".into()),
            _ => Ok(Outcome::Fail {
                error: "gone".into(),
            }),
        }
    });
    let drained = worker.drain_for(&h.clock(), HOUR).await.unwrap();
    let failures = drained.failures.iter();
    let failures = Vec::from_iter(failures.map(|f| (&*f.queue, f.id, f.attempt, &*f.error)));
    assert_eq!(failures, [("work", id, 1, "busy"), ("work", id, 2, "gone")]);
    assert_eq!((drained.retried, drained.dead), (1, 1));

    let fail = async |_, _| Err::<(), Failure>("bad".into());
    let worker = store.worker("w", ()).handle(stream.consumer("c"), fail);
    let failures = worker.drain_now().await.unwrap().failures;
    let failures = Vec::from_iter(failures.iter().map(ToString::to_string));
    assert_eq!(failures, ["stream 1, attempt 1: bad"]);
}

/// A drain refuses a clock that its store does not have, before it runs a job or moves that clock.
// Guarantees: K8
pub(super) async fn a_drain_refuses_a_clock_of_another_store<H: Harness>(h: &H) {
    let (own, others) = (Clock::stopped(), [Clock::stopped(), Clock::new()]);
    let refuses = async |store: Store<H::Engine>, own: Clock| {
        let queue = jobs(&store);
        queue.job(&1).send().await.unwrap();
        let worker = store
            .worker("w", ())
            .handle(queue.slots(1), async |_, _| Ok(()));
        for other in &others {
            let error = error_of(worker.drain_for(other, HOUR).await);
            assert!(
                matches!(
                    error,
                    Error::InvalidArgument {
                        argument: "clock",
                        ..
                    }
                ),
                "{error}"
            );
            assert_eq!(other.offset_seconds(), 0);
        }
        assert_eq!(worker.drain_for(&own, HOUR).await.unwrap().done, 1);
        assert_eq!(own.offset_seconds(), 3600);
        store.close().await;
    };
    refuses(h.open().await, h.clock()).await;
    if h.has(Extension::StoppedClock) {
        refuses(h.open_with_stopped_clock(&own).await, own).await;
    }
}

/// A drain runs the job that a handler sends to a queue which was empty so far.
// Guarantees: K8
pub(super) async fn a_drain_finds_each_kind_of_job_in_an_empty_queue<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let next = store
        .queue("\"é\" \\", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let kinds = 4 + u32::from(h.has(Extension::Policies));
    for kind in 0..kinds {
        queue
            .job(&kind.into())
            .delay(HOUR * kind)
            .send()
            .await
            .unwrap();
    }
    let worker = store.worker("w", next.clone());
    let worker = worker.handle(next.slots(1), async |_, _| Ok(()));
    let worker = worker.handle(queue.slots(1), async |attempt, kind| {
        let job = attempt.state.job(&kind);
        let job = match kind {
            0 => job,
            1 => job.delay(MINUTE),
            2 => job.expires(MINUTE),
            3 => job.delay(MINUTE).expires(2 * MINUTE),
            _ => job.group("a"),
        };
        job.send().await?;
        Ok(())
    });
    for kind in 0..kinds {
        let time = if kind == 0 { HOUR / 2 } else { HOUR };
        assert_eq!(
            worker.drain_for(&h.clock(), time).await.unwrap().done,
            2,
            "the drain must run both jobs (kind {kind})"
        );
    }
}

/// A drain sends heartbeats for a handler that outlasts its lease.
// Guarantees: K8
pub(super) async fn a_drain_keeps_its_claims<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store
        .queue("work", QueueOpts::default().lease(4 * SECOND))
        .unwrap()
        .typed::<i64>();
    queue.job(&1).send().await.unwrap();
    let worker = store.worker("w", queue.clone());
    let worker = worker.handle(queue.slots(1), async |attempt, _| {
        let deadline = async || {
            Some(
                attempt
                    .state
                    .get_job(attempt.id)
                    .await
                    .ok()??
                    .claim_expires_at,
            )
        };
        while deadline().await == Some(attempt.claim_expires_at) {
            tokio::time::sleep(50 * MILLISECOND).await;
        }
        Ok(())
    });
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 1);
}

/// On a stopped clock a delay and a snooze end exactly, and the store shows its time.
// Guarantees: K8
pub(super) async fn a_drain_on_a_stopped_clock_is_exact<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let (queue, start) = (jobs(&store), store.now().await.unwrap());
    assert_eq!(
        start
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap()
            .subsec_nanos(),
        0
    );
    queue.job(&1).delay(HOUR).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle_tx(queue.slots(1), async |_, attempt, _| match attempt.claims {
        1 => Ok(Outcome::Snooze(HOUR)),
        _ => Ok(Outcome::Done),
    });
    clock.advance(HOUR - MILLISECOND);
    assert_eq!(store.now().await.unwrap(), start + HOUR - MILLISECOND);
    assert_eq!(*worker.drain_now().await.unwrap(), Summary::default());
    clock.advance(MILLISECOND);
    assert_eq!(worker.drain_now().await.unwrap().snoozed, 1);
    assert_eq!(
        worker
            .drain_for(&clock, HOUR - MILLISECOND)
            .await
            .unwrap()
            .done,
        0
    );
    assert_eq!(worker.drain_for(&clock, MILLISECOND).await.unwrap().done, 1);
    assert_eq!(store.now().await.unwrap(), start + 2 * HOUR);
}

/// A drain calls a consumer again when its snooze or its retry is over, and counts the attempts across them and across
/// drains.
// Guarantees: K8
pub(super) async fn a_drain_waits_for_the_outcome_of_a_consumer<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let (stream, queue) = (filled(&store, 2).await.typed::<i64>(), jobs(&store));
    // It makes the drain stop in between.
    queue.job(&1).delay(MINUTE / 2).send().await.unwrap();
    let (calls, time) = (super::sources::Calls::default(), clock.clone());
    let (seen, parked) = (
        calls.clone(),
        store.queue("parked", QueueOpts::default()).unwrap(),
    );
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async |_, _| Ok(()));
    let consumer = stream.consumer("c").skip_after(2, &parked.typed());
    let worker = worker.handle(consumer, async move |_, _| {
        Ok(match seen.add(&[time.offset_seconds()]) {
            1 => Outcome::Snooze(MINUTE),
            2 | 3 => Outcome::Retry {
                after: 2 * MINUTE,
                error: "later".into(),
            },
            _ => Outcome::Done,
        })
    });
    for _ in 0..2 {
        worker.drain_for(&clock, 50 * SECOND).await.unwrap();
    }
    let drained = worker.drain_for(&clock, HOUR).await.unwrap();
    assert_eq!(calls.all().concat(), [0, 60, 180, 180]);
    assert_eq!((drained.done, drained.dead), (1, 1));

    // On a running clock, so short a snooze is over before the drain looks again.
    let running = h.open().await;
    let consumer = filled(&running, 1).await.typed::<i64>().consumer("brief");
    let snooze = async |_, _| Ok(Outcome::Snooze(Duration::from_nanos(1)));
    let worker = running.worker("w", ()).handle(consumer, snooze);
    within(h, worker.drain_now()).await.unwrap();
    running.close().await;
}

/// A rate follows the fractions of a stopped clock.
// Guarantees: K8
pub(super) async fn a_drain_on_a_stopped_clock_follows_a_rate<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let queue = jobs(&store);
    queue
        .set_policy(Policy::default().rate(5, SECOND))
        .await
        .unwrap();
    queue.each(&[0; 30]).send().await.unwrap();
    let worker = store
        .worker("w", ())
        .handle(queue.slots(4), async |_, _| Ok(()));
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
    clock.advance(100 * MILLISECOND);
    assert_eq!(worker.drain_now().await.unwrap().done, 0);
    clock.advance(100 * MILLISECOND);
    assert_eq!(worker.drain_now().await.unwrap().done, 1);
    assert_eq!(worker.drain_for(&clock, 2 * SECOND).await.unwrap().done, 10);
}

/// While a clock stands, real time ends no lease and no job. A lease lapses when the clock has passed it.
// Guarantees: K8
pub(super) async fn a_drain_on_a_stopped_clock_loses_no_claim<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let queue = store
        .queue("work", QueueOpts::default().lease(SECOND))
        .unwrap()
        .typed::<u32>();
    queue.job(&0).send().await.unwrap();
    assert!(queue.claim_one("crashed").await.unwrap().is_some());
    queue.job(&2200).expires(SECOND).send().await.unwrap();
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |attempt, millis| {
        tokio::time::sleep(millis * MILLISECOND).await;
        assert!(!attempt.cancel.is_cancelled());
        Ok(())
    });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!(drained.done, 1, "{drained:?}");
    let tx = store.begin_tx().await.unwrap();
    tokio::time::sleep(600 * MILLISECOND).await;
    tx.rollback().await.unwrap();
    assert_eq!(
        worker
            .drain_for(&clock, 2 * SECOND - MILLISECOND)
            .await
            .unwrap()
            .done,
        0
    );
    assert_eq!(worker.drain_for(&clock, MILLISECOND).await.unwrap().done, 1);
}

// Guarantees: QD7
pub(super) async fn advancing_the_clock_wakes_a_running_worker<H: Harness>(h: &H) {
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let queue = jobs(&store);
    queue.job(&1).delay(HOUR).send().await.unwrap();
    queue.job(&2).every("later", 2 * HOUR).await.unwrap();
    let (ran, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("w", ran);
    let worker = worker.handle(queue.slots(1), async |attempt, n| {
        Ok(attempt.state.send(n)?)
    });
    let running = Running::start(worker);
    for n in [1, 2] {
        never(h, runs.recv()).await;
        clock.advance(HOUR);
        assert_eq!(within(h, runs.recv()).await, Some(n));
    }
    running.stop(h).await;
}
