use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::{Engine, JobHandle, JobState, OnConflict, QueueOpts, Store};
use futures::future::{join_all, poll_immediate};
use tokio::time::timeout;

use super::{assert_soon, fill, work};
use crate::Harness;
use crate::run::current_thread;
use crate::support::{DropPoint, drop_when_woken, eventually, on_thread, within};

/// A claim that is dropped while it waits takes no job.
// Guarantees: B2
pub(super) async fn a_claim_dropped_while_it_waits_takes_no_job<H: Harness>(h: &H) {
    const CLAIMS: usize = 20;
    let store = h.open().await;
    let ids = fill(&store, CLAIMS).await;
    let queue = work(&store, QueueOpts::default());
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &0).await.unwrap();
    let mut claims: Vec<_> = (0..CLAIMS)
        .map(|_| Box::pin(queue.claim_one("w")))
        .collect();
    let mut held = Vec::new();
    for claim in &mut claims {
        // If writers do not wait for each other, some claims may already be done.
        held.extend(poll_immediate(claim).await.and_then(Result::unwrap));
    }
    let kept = claims.swap_remove(CLAIMS / 2);
    drop(claims);
    tx.commit().await.unwrap();
    if held.len() < CLAIMS {
        held.extend(within(h, kept).await.unwrap());
    }
    assert_held(h, &store, &ids, &held).await;
}

/// A claim that is dropped at any point returns its job with the attempt, and concurrent claims
/// succeed.
// Guarantees: B2
pub(super) async fn a_claim_dropped_midway_returns_its_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let points: Vec<_> = DropPoint::points().collect();
    let ids = fill(&store, 3 * points.len()).await;
    let queue = work(&store, QueueOpts::default());
    let mut held = Vec::new();
    for when in points {
        let (one, kept, other) = within(h, async {
            tokio::join!(
                when.run(queue.claim_one("w")),
                queue.claim_one("w"),
                when.run(queue.claim_batch("w", 1)),
            )
        })
        .await;
        held.extend(one.and_then(Result::unwrap));
        held.extend(kept.unwrap());
        held.extend(other.map(Result::unwrap).unwrap_or_default());
    }
    assert_held(h, &store, &ids, &held).await;
}

/// Concurrent claims that run into a timeout of their callers hold no job.
// Guarantees: B2
pub(super) async fn claims_that_time_out_return_their_jobs<H: Harness>(h: &H) {
    const WORKERS: usize = 6;
    const CLAIMS: usize = 25;
    let store = h.open().await;
    let ids = fill(&store, WORKERS * CLAIMS).await;
    let workers = (0..WORKERS).map(|_| {
        let queue = work(&store, QueueOpts::default());
        tokio::spawn(async move {
            let mut held = Vec::new();
            for _ in 0..CLAIMS {
                let limit = Duration::from_micros(fastrand::u64(0..2500));
                if let Ok(claimed) = timeout(limit, queue.claim_one("w")).await {
                    held.extend(claimed.unwrap());
                }
            }
            held
        })
    });
    let workers: Vec<_> = workers.collect();
    let mut held = Vec::new();
    for worker in join_all(workers).await {
        held.extend(worker.unwrap());
    }
    assert_held(h, &store, &ids, &held).await;
}

/// If a runtime ends during a claim, the job can be claimed again once its lease has expired.
// Guarantees: B2
pub(super) async fn a_claim_dropped_with_its_runtime_loses_no_job<H: Harness>(h: &H) {
    let store = h.open().await;
    // One job may be taken by every dropped claim.
    let queue = work(&store, QueueOpts::default().max_attempts(100));
    let payloads = vec![(); DropPoint::points().count()];
    let ids = queue.clone().typed().each(&payloads).send().await.unwrap();
    for when in DropPoint::points() {
        let queue = queue.clone();
        let claim = on_thread(move || current_thread().block_on(when.run(queue.claim_one("w"))));
        within(h, claim).await.transpose().unwrap();
    }
    let completed = Mutex::new(Vec::new());
    // A dropped claim can still reach the database after the clock has moved.
    eventually(h, async || {
        h.advance(QueueOpts::default().visibility_timeout_s + 1);
        while let Some(job) = queue.claim_one("w").await.unwrap() {
            completed.lock().unwrap().push(job.id);
            assert!(job.ack().await.unwrap());
        }
        (completed.lock().unwrap().len() >= ids.len()).then_some(())
    })
    .await;
    let mut completed = completed.into_inner().unwrap();
    completed.sort_unstable();
    assert_eq!(completed, ids);
}

/// Asserts that exactly the jobs in `held` are claimed, once each, and that all others look
/// unclaimed.
async fn assert_held<H: Harness, E: Engine>(
    h: &H,
    store: &Store<E>,
    ids: &[i64],
    held: &[JobHandle<E>],
) {
    let queue = work(store, QueueOpts::default());
    let mut expected = ids.iter().map(|id| (*id, (JobState::Pending, 0))).collect();
    for job in held {
        let before = BTreeMap::insert(&mut expected, job.id, (JobState::Processing, 1));
        assert_eq!(before, Some((JobState::Pending, 0)), "claimed twice");
    }
    // Jobs that were claimed for a dropped call are returned a moment later. Such a claim may still be
    // on its way during the first pass. Each job has its own time limit, because a busy machine needs
    // seconds just to read them all.
    for (id, expected) in expected.iter().chain(&expected) {
        eventually(h, async || {
            let job = queue.get_job(*id).await.unwrap().expect("the job exists");
            ((job.state, job.attempts) == *expected).then_some(())
        })
        .await;
    }
}

/// A waiting call that is not polled when its lane is free blocks no other call, of the same task
/// or of another.
// Guarantees: B3
pub(super) async fn a_call_that_is_not_polled_blocks_no_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    for polls in 0..6 {
        assert_soon(async || {
            let mut tx = store.begin_tx().await.unwrap();
            tx.publish_tx("stream", &0).await.unwrap();
            let mut waiting = pin!(stream.publish(&1));
            assert!(poll_immediate(&mut waiting).await.is_none(), "it waits");
            tx.commit().await.unwrap();
            let mut done = None;
            for _ in 0..polls {
                tokio::task::yield_now().await;
                if done.is_none() {
                    done = poll_immediate(&mut waiting).await;
                }
            }
            let theirs = stream.clone();
            let another = tokio::spawn(async move { theirs.publish(&2).await });
            let started = Instant::now();
            within(h, stream.publish(&3)).await.unwrap();
            within(h, another).await.unwrap().unwrap();
            let took = started.elapsed();
            match done {
                Some(done) => done.unwrap(),
                None => within(h, waiting).await.unwrap(),
            };
            took
        })
        .await;
    }
}

/// A write that is not polled again after any of its round trips blocks no other write of the same row.
// Guarantees: B3
pub(super) async fn a_write_holds_no_row_between_its_polls<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let write = async |store: &Store<H::Engine>, kind| {
        let (stream, queue) = (store.stream("stream")?, work(store, QueueOpts::default()));
        match kind {
            0 => stream.publish(&1).await.map(drop),
            1 => store.try_lock("door", "owner", 60).await.map(drop),
            _ => queue
                .clone()
                .typed()
                .job(&1)
                .unique("key", OnConflict::Replace)
                .send()
                .await
                .map(drop),
        }
    };
    for kind in 0..3 {
        'polls: for polls in 1..8 {
            let mut stopped = Box::pin(write(&store, kind));
            for _ in 0..polls {
                if let Some(done) = poll_immediate(&mut stopped).await {
                    done.unwrap();
                    continue 'polls;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            within(h, write(&other, kind))
                .await
                .expect("a write that isn't being polled must hold no lock");
            within(h, stopped).await.unwrap();
        }
    }
}

/// Calls whose waker drops them block no other call, whether the lane or the close of the store
/// wakes them. A stopped executor does this.
// Guarantees: B3
pub(super) async fn a_call_may_be_dropped_by_its_waker<H: Harness>(h: &H) {
    let store = h.open().await;
    for closes in [false, true] {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &0).await.unwrap();
        for number in 0..3 {
            let stream = store.stream("stream").unwrap();
            drop_when_woken(async move { drop(stream.publish(&number).await) });
        }
        let store = store.clone();
        let waking = on_thread(move || {
            current_thread().block_on(async move {
                if closes {
                    store.close().await;
                    drop(tx);
                } else {
                    tx.commit().await.unwrap();
                    store.stream("stream").unwrap().publish(&4).await.unwrap();
                }
            })
        });
        within(h, waking).await;
    }
}
