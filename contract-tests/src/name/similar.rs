//! Different names that a collation, a pattern or a prefix index would treat as equal.

use alkstore::worker::Done;
use alkstore::{
    Engine, EnqueueOpts, EnqueueOutcome, HOUR, OnConflict, Policy, QueueOpts, ScheduleOpts, Store,
};

use crate::Harness;
use crate::support::{deliver_one, read_all, within};

const SIMILAR: [[&str; 2]; 5] = [
    ["name", "Name"],
    ["blank", "blank "],
    ["caf\u{e9}", "cafe\u{301}"],
    ["a_b", "a%b"],
    // Some collations give all four-byte characters the same weight.
    ["🦀", "🐘"],
];

/// Two long names or keys that differ only at their end are different in every mechanism.
// Guarantees: N4
pub(super) async fn long_names_are_compared_to_their_end<H: Harness>(h: &H) {
    let store = h.open().await;
    for (length, one, other) in [(63, "a", "b"), (63, "", "c"), (254, "a", "b")] {
        let [one, other] = [one, other].map(|end| "n".repeat(length) + end);
        assert_distinct(h, &store, &one, &other).await;
    }
}

/// Names, lock owners and unique keys are different if they differ in case, in trailing spaces, in
/// the encoding of an accent or in a four-byte character.
// Guarantees: N3, N4, Q17
pub(super) async fn names_are_compared_byte_by_byte<H: Harness>(h: &H) {
    let store = h.open().await;
    for [one, other] in SIMILAR {
        assert_distinct(h, &store, one, other).await;
    }
}

/// Groups with similar names don't share their limit.
// Guarantees: N4, Y8
pub(super) async fn groups_are_compared_byte_by_byte<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store
        .queue("work", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    queue
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    for group in SIMILAR.concat() {
        queue.job(&1).group(group).send().await.unwrap();
        let claim = queue.claim_one("w").await.unwrap();
        let claimed = claim.and_then(|claim| claim.group.clone());
        assert_eq!(
            claimed.as_deref(),
            Some(group),
            "a new group's first job must be ready"
        );
    }
}

/// A workflow stores each of several waits with similar names, and each gets its own signal.
// Guarantees: N4, RU3, RU5
pub(super) async fn steps_and_signals_are_compared_byte_by_byte<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store
        .queue("work", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let id = queue.job(&1).send().await.unwrap();
    for name in SIMILAR.concat().into_iter().rev() {
        let sent = queue.workflow(id).signal_untyped(name, name).await;
        assert_eq!(sent.unwrap(), alkstore::SignalOutcome::Live);
    }
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async |mut attempt, _| {
            for name in SIMILAR.concat() {
                let value = attempt.signal::<String>(name, HOUR).await?;
                if value.as_deref() != Some(name) {
                    return Err(format!("the wait for {name:?} got the signal {value:?}").into());
                }
            }
            Ok(Done)
        });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!(drained.done, 1, "the workflow must finish: {drained:?}");
}

async fn assert_distinct<H: Harness>(h: &H, store: &Store<H::Engine>, one: &str, other: &str) {
    let mut confused = confused_in_queues(store, one, other).await;
    let mut check = |what, is_distinct: bool| confused.extend((!is_distinct).then_some(what));

    let [stream, other_stream] = [one, other].map(|name| store.stream(name).unwrap());
    assert_eq!(
        stream.publish(&1).await.unwrap(),
        1,
        "the stream {one:?} must be new"
    );
    stream.save_offset(one, 1).await.unwrap();
    check("events", read_all(store, other).await.is_empty());
    check("streams", other_stream.publish(&1).await.unwrap() == 1);
    check("consumers", stream.get_offset(other).await.unwrap() == 0);
    check(
        "consumers' streams",
        other_stream.get_offset(one).await.unwrap() == 0,
    );

    let lock = store.try_lock(one, one, 60).await.unwrap();
    assert!(lock.is_some(), "the lock {one:?} must be free");
    check(
        "lock owners",
        store.try_lock(one, other, 60).await.unwrap().is_none(),
    );
    check(
        "locks",
        store.try_lock(other, "rival", 60).await.unwrap().is_some(),
    );

    store
        .schedule(one, "@every 1h", "queue", &1, ScheduleOpts::default())
        .await
        .unwrap();
    check("schedules", !store.unschedule(other).await.unwrap());

    let mut wakes = store.listen(one).await.unwrap();
    let mut others = store.listen(other).await.unwrap();
    store.notify(one, &1).await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
    check("channels", others.try_recv().unwrap().is_none());

    assert!(
        confused.is_empty(),
        "the engine treats {one:?} and {other:?} as the same name for {confused:?}"
    );
}

/// Returns the kinds of queue data for which the engine confuses the two names.
async fn confused_in_queues<E: Engine>(
    store: &Store<E>,
    one: &str,
    other: &str,
) -> Vec<&'static str> {
    let mut confused = Vec::new();
    let mut check = |what, is_distinct: bool| confused.extend((!is_distinct).then_some(what));
    let [queue, other_queue] = [one, other].map(|name| {
        store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<i64>()
    });

    let id = queue.job(&1).send().await.unwrap();
    let stolen = other_queue.claim_one("worker").await.unwrap();
    check("queues", stolen.is_none());
    let claim = stolen.or(queue.claim_one("worker").await.unwrap());
    assert!(claim.expect("a job is ready").fail(None).await.unwrap());
    check(
        "dead jobs",
        other_queue.get_job(id).await.unwrap().is_none(),
    );

    for (queue, key) in [(&queue, one), (&queue, other), (&other_queue, one)] {
        let sent = queue.job(&1).unique(key, OnConflict::Keep).send().await;
        check("unique keys", sent.unwrap().outcome == EnqueueOutcome::New);
    }

    queue.pause().await.unwrap();
    check("pauses", other_queue.pause().await.unwrap());

    let outbox = store.outbox(one).unwrap();
    outbox.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    check("outboxes", !deliver_one(store, other).await);
    confused
}
