use std::time::Duration;

use alkstore::engine::Operate as _;
use alkstore::{DAY, EnqueueOpts, Error, JobCursor, Policy, ScheduleOpts};

use super::*;
use crate::Harness;

/// The pages of all pending jobs have each job once: those that were ready at their enqueue in the order
/// of claims, then delayed ones by time, then those that expire.
// Guarantees: A2
pub(super) async fn pending_jobs_are_listed_once_in_pages_of_any_size<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let plain = EnqueueOpts::default;
    let order = [
        (1, plain().priority(i64::MAX)),
        (2, plain().priority(5)),
        (1, plain()),
        (1, plain().priority(i64::MIN).run_at(1)),
        (1, plain().delay(Duration::from_secs(50))),
        (2, plain().delay(Duration::from_secs(100)).priority(7)),
        (1, plain().delay(Duration::from_secs(150))),
        (1, plain().expires(Duration::from_secs(1000)).priority(9)),
        (1, plain().expires(Duration::from_secs(2000))),
    ];
    // Later pages get lower ids, so a cursor that compares each column separately skips jobs.
    let mut expected = Vec::new();
    for (count, opts) in order.into_iter().rev() {
        for nth in 0..count {
            expected.insert(nth, queue.enqueue(&(), opts.clone()).await.unwrap());
        }
    }
    let other = store.queue("other", QueueOpts::default()).unwrap();
    other.enqueue(&(), plain()).await.unwrap();
    for limit in [1, 2, 3, 11, 12, 5000] {
        assert_eq!(list(&queue, JobState::Pending, limit).await, expected);
    }
    let none = queue.jobs(JobState::Pending, None, 0).await.unwrap();
    assert!(none.jobs.is_empty());
}

/// Claimed and dead jobs are in lists of their own.
// Guarantees: A2
pub(super) async fn claimed_and_dead_jobs_are_listed_by_state<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let mut dead = Vec::new();
    for n in 0..3 {
        dead.push(kill(&queue, &n.to_string(), EnqueueOpts::default(), "broken").await);
    }
    let ids = queue
        .clone()
        .typed()
        .each(&[1, 2, 3, 4])
        .send()
        .await
        .unwrap();
    let claims = queue.claim_batch("w", 3).await.unwrap();
    // The one that lapses last comes last.
    assert!(claims[0].heartbeat(10_000).await.unwrap());
    let claimed = [ids[1], ids[2], ids[0]];
    for limit in [1, 2, 100] {
        assert_eq!(list(&queue, JobState::Dead, limit).await, dead);
        assert_eq!(list(&queue, JobState::Processing, limit).await, claimed);
        assert_eq!(list(&queue, JobState::Pending, limit).await, ids[3..]);
    }
    let page = queue.jobs(JobState::Dead, None, 1).await.unwrap();
    assert_eq!(page.jobs[0].payload, b"\"0\"");
    assert_eq!(page.jobs[0].last_error.as_deref(), Some("broken"));
}

/// Paging returns every done job, latest first, even if they didn't finish in the order of their ids.
// Guarantees: A2
pub(super) async fn done_jobs_are_listed_once_in_pages<H: Harness>(h: &H) {
    let queue = queue(&h.open().await).typed();
    queue
        .set_policy(Policy::default().keep_done(DAY))
        .await
        .unwrap();
    let ids = queue.each(&[1, 2, 3]).send().await.unwrap();
    for claim in queue.claim_batch("w", 3).await.unwrap().into_iter().rev() {
        assert!(claim.ack().await.unwrap());
        h.advance(2);
    }
    assert_eq!(list(&queue, JobState::Done, 1).await, ids);
}

/// A page cannot follow one of another state, and a cursor that was changed is refused.
// Guarantees: A2
pub(super) async fn the_end_of_a_page_belongs_to_its_state<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    kill(&queue, "", EnqueueOpts::default(), "broken").await;
    let dead = queue.jobs(JobState::Dead, None, 1).await.unwrap().next;
    let error = queue.jobs(JobState::Pending, dead, 1).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::InvalidArgument {
                argument: "after",
                ..
            }
        ),
        "{error}"
    );
    for wrong in [
        "",
        "dead",
        "dead.0.0",
        "dead.0.0.7.8",
        "gone.0.0.7",
        "dead.0.0.x",
    ] {
        assert!(
            wrong.parse::<JobCursor>().is_err(),
            "the invalid cursor {wrong:?} was accepted"
        );
    }
}

/// Streams and consumers are listed in the byte order of their names, with their offsets.
// Guarantees: A3
pub(super) async fn streams_and_consumers_are_listed_in_pages<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in ["b", "Z", "é"] {
        let stream = store.stream(name).unwrap();
        stream
            .clone()
            .typed()
            .each(&[1, 2, 3])
            .send()
            .await
            .unwrap();
        stream.save_offset("y", 2).await.unwrap();
        stream.save_offset("Z", 1).await.unwrap();
    }
    store.stream("Z").unwrap().trim_to(1).await.unwrap();
    store.stream("b").unwrap().trim_to(3).await.unwrap();
    let mut names = Vec::new();
    while let [stream] = &*store
        .streams(names.last().map_or("", |name: &String| name), 1)
        .await
        .unwrap()
    {
        names.push(stream.name.clone());
    }
    assert_eq!(names, ["Z", "b", "é"]);
    let streams = store.streams("", 10).await.unwrap();
    let offsets: Vec<_> = streams
        .iter()
        .map(|stream| (stream.head, stream.first))
        .collect();
    assert_eq!(offsets, [(3, Some(2)), (3, None), (3, Some(1))]);

    let stream = store.stream("b").unwrap();
    let all = stream.consumers("", 10).await.unwrap();
    let all: Vec<_> = all.iter().map(|one| (&*one.consumer, one.offset)).collect();
    assert_eq!(all, [("Z", 1), ("y", 2)]);
    assert_eq!(stream.consumers("Z", 10).await.unwrap().len(), 1);
    assert_eq!(stream.consumers("", 1).await.unwrap().len(), 1);
    assert!(stream.consumers("y", 10).await.unwrap().is_empty());
}

/// A page of consumers continues with the next stream's first consumer, even if its name sorts
/// before the cursor's.
// Guarantees: A3, D1
pub(super) async fn pages_of_consumers_continue_across_streams<H: Harness>(h: &H) {
    let store = h.open().await;
    let all = [("Z", "y"), ("a", "Z"), ("a", "y"), ("b", "a")];
    for (stream, consumer) in all.into_iter().rev() {
        let stream = store.stream(stream).unwrap();
        stream.publish(&()).await.unwrap();
        stream.save_offset(consumer, 1).await.unwrap();
    }
    for (start, after) in [("", "")].into_iter().chain(all).enumerate() {
        let page = store
            .engine()
            .list_consumers(after.0, after.1, 2)
            .await
            .unwrap();
        let page = Vec::from_iter(page.iter().map(|one| (&*one.stream, &*one.consumer)));
        assert_eq!(
            page,
            all[start..all.len().min(start + 2)],
            "after {after:?}"
        );
    }
}

/// Locks and schedules are listed in the byte order of their names.
// Guarantees: A3
pub(super) async fn locks_and_schedules_are_listed_in_pages<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tokens = Vec::new();
    for name in ["b", "Z", "c"] {
        let lock = store
            .try_lock(name, "me", 60)
            .await
            .unwrap()
            .expect("it is free");
        tokens.push(lock.token());
        if name == "c" {
            lock.release().await.unwrap();
        }
        let opts = ScheduleOpts::default().priority(3);
        store
            .schedule(name, "@every 10m", "work", &name, opts)
            .await
            .unwrap();
    }
    let locks = store.locks("", 10).await.unwrap();
    let listed: Vec<_> = locks.iter().map(|lock| (&*lock.name, lock.token)).collect();
    assert_eq!(listed, [("Z", tokens[1]), ("b", tokens[0])]);
    assert!(
        locks
            .iter()
            .all(|lock| lock.owner == "me" && lock.expires_at > 0)
    );
    assert_eq!(store.locks("Z", 1).await.unwrap()[0].name, "b");
    let refused = [
        store.locks("a\0", 1).await.map(drop),
        store.schedules("a\0", 1).await.map(drop),
        store.streams("a\0", 1).await.map(drop),
        store
            .stream("s")
            .unwrap()
            .consumers("a\0", 1)
            .await
            .map(drop),
    ];
    for refused in refused {
        assert!(
            matches!(refused, Err(Error::InvalidName { .. })),
            "expected `InvalidName`, got {refused:?}"
        );
    }

    let schedules = store.schedules("Z", 10).await.unwrap();
    let names: Vec<_> = schedules.iter().map(|schedule| &*schedule.name).collect();
    assert_eq!(names, ["b", "c"]);
    let first = &store.schedules("", 1).await.unwrap()[0];
    assert_eq!(store.schedules("", 10).await.unwrap()[0], *first);
    assert_eq!(
        (&*first.name, &*first.spec, first.interval_s),
        ("Z", "@every 10m", 600)
    );
    assert_eq!(
        (&*first.queue, &*first.payload, first.priority),
        ("work", &b"\"Z\""[..], 3)
    );
    assert_eq!((first.settings.max_attempts, first.fired_at), (3, None));
}

/// A consumer without a saved offset begins anew. Deleting it affects no other consumer.
// Guarantees: A3
pub(super) async fn a_deleted_consumer_starts_at_the_first_event<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("s").unwrap();
    stream.publish(&1).await.unwrap();
    stream.save_offset("old", 1).await.unwrap();
    stream.save_offset("other", 1).await.unwrap();
    let elsewhere = store.stream("t").unwrap();
    elsewhere.save_offset("old", 1).await.unwrap();
    assert!(stream.delete_consumer("old").await.unwrap());
    assert_eq!(
        elsewhere.get_offset("old").await.unwrap(),
        1,
        "another stream's consumer was deleted"
    );
    assert!(!stream.delete_consumer("old").await.unwrap());
    assert_eq!(stream.read_from_consumer("old", 10).await.unwrap().len(), 1);
    assert_eq!(stream.get_offset("other").await.unwrap(), 1);
    let read = store.with_tx(async |tx| tx.get_offset_tx("s", "new").await);
    assert_eq!(read.await.unwrap(), 0);
    assert!(
        !stream.delete_consumer("new").await.unwrap(),
        "it has saved no offset"
    );
}
