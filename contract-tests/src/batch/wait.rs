use std::time::{Duration, Instant};

use alkstore::engine::Scope;
use alkstore::{Engine, EnqueueOpts, OnConflict, QueueOpts, Store};
use futures::future::{join_all, poll_immediate};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{assert_soon, fill, work};
use crate::Harness;
use crate::run::current_thread;
use crate::support::{
    despite_timeouts, error_of, is_store_closed, large_text, never, on_thread, read_all, within,
};

/// A retry that waits for a transaction with an ack of the same claim blocks no other call of the
/// queue. If the database has one writer, all of them wait for the transaction.
// Guarantees: B3
pub(super) async fn a_retry_that_waits_for_its_row_blocks_no_other_call<H: Harness>(h: &H) {
    let store = h.open().await;
    for commit in [true, false] {
        assert_soon(async || {
            fill(&store, 8).await;
            let queue = work(&store, QueueOpts::default());
            let mut jobs = queue.claim_batch("w", 4).await.unwrap();
            let contended = jobs.remove(0);
            let mut tx = store.begin_tx().await.unwrap();
            assert!(tx.ack_tx(&contended).await.unwrap());
            let mut waits = Box::pin(async move { contended.retry("again", Some(3600)).await });
            assert!(poll_immediate(&mut waits).await.is_none(), "it waits");
            let mut waits = tokio::spawn(waits);
            never(h, &mut waits).await;
            let started = Instant::now();
            let others = async {
                for job in jobs {
                    assert!(job.ack().await.unwrap());
                    assert!(queue.claim_one("w").await.unwrap().is_some());
                }
            };
            let mut took = Duration::ZERO;
            if h.concurrent_writers() {
                within(h, others).await;
                took = started.elapsed();
                end(tx, commit).await;
            } else {
                let ends = async {
                    tokio::task::yield_now().await;
                    end(tx, commit).await;
                };
                within(h, async { tokio::join!(others, ends) }).await;
            }
            assert_eq!(within(h, waits).await.unwrap().unwrap(), !commit);
            took
        })
        .await;
    }
}

async fn end<E: Engine>(tx: alkstore::Tx<E>, commit: bool) {
    if commit {
        tx.commit().await.unwrap();
    } else {
        tx.rollback().await.unwrap();
    }
}

/// Concurrent calls with large payloads all succeed, and each returns the id of its own job.
// Guarantees: B4
pub(super) async fn concurrent_large_payloads_are_all_stored<H: Harness>(h: &H) {
    /// The number of concurrent calls, and the size of each payload.
    const SIZES: [(usize, usize); 2] = [(3, 300 << 10), (12, 120 << 10)];
    let store = h.open().await;
    let queue = work(&store, QueueOpts::default());
    for (count, size) in SIZES {
        let payloads: Vec<_> = (0..count).map(|n| large_text(size - n)).collect();
        let enqueue = |payload| queue.enqueue(payload, EnqueueOpts::default());
        let ids = join_all(payloads.iter().map(enqueue)).await;
        for (id, payload) in std::iter::zip(ids, &payloads) {
            let job = queue.get_job(id.unwrap()).await.unwrap();
            assert_eq!(
                job.expect("the job exists").payload.len(),
                payload.get().len()
            );
        }
    }
}

/// Concurrent batches succeed even if together they exceed a statement's limit on parameters.
// Guarantees: B4
pub(super) async fn concurrent_long_batches_are_all_stored<H: Harness>(h: &H) {
    let store = h.open().await;
    // A call with more than 64 jobs would get a commit of its own.
    let mut ids = join_all([60; 20].map(|jobs| fill(&store, jobs)))
        .await
        .concat();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 1200, "each job must get its own id");
}

/// A batch is one commit, even if the engine needs several statements for it. Another process reads
/// between the sender's polls, and never sees only a part.
// Guarantees: M3, Q3
pub(super) async fn a_long_batch_appears_all_at_once<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    // On one thread, the reads also alternate with any task that the engine spawns there.
    on_thread(move || current_thread().block_on(watch_long_batches(store, other))).await;
}

async fn watch_long_batches<E: Engine>(store: Store<E>, other: Store<E>) {
    for (kind, length) in [("jobs", 1100), ("unique jobs", 20), ("events", 1100)] {
        let payloads = Vec::from_iter(0..length);
        let queue = store.queue(kind, QueueOpts::default()).unwrap().typed();
        let stream = store.stream(kind).unwrap().typed();
        let mut send = Box::pin(async {
            let jobs = queue.each(&payloads);
            match kind {
                "jobs" => jobs.send().await.map(drop),
                "events" => stream.each(&payloads).send().await.map(drop),
                _ => jobs
                    .unique_by(usize::to_string, OnConflict::Keep)
                    .send()
                    .await
                    .map(drop),
            }
        });
        let count = || async {
            let jobs = other.engine().read_jobs(Scope::AutoCommit, kind, 0, 2000);
            jobs.await.unwrap().len() + read_all(&other, kind).await.len()
        };
        let (mut sent, mut visible) = (None, 0);
        while sent.is_none() && visible == 0 {
            sent = poll_immediate(&mut send).await;
            tokio::task::yield_now().await;
            visible = count().await;
        }
        assert_eq!(visible, length, "only part of a batch of {kind} is visible");
        match sent {
            Some(sent) => sent.unwrap(),
            None => send.await.unwrap(),
        }
    }
}

/// Calls that wait for the same transaction each end within their own timeout, counted from their
/// start.
// Guarantees: B5
pub(super) async fn each_call_has_its_own_timeout<H: Harness>(h: &H) {
    let store = h.open_with_short_timeout().await;
    let tx = despite_timeouts(h, || async {
        let mut tx = store.begin_tx().await?;
        tx.publish_tx("stream", &0).await.map(|_| tx)
    })
    .await;
    // A busy host can delay a call once, but hardly three times.
    let mut late = Vec::new();
    for _ in 0..3 {
        let first = publish(&store);
        let mut others = Vec::new();
        for _ in 0..4 {
            sleep(Duration::from_millis(20)).await;
            others.push(publish(&store));
        }
        let limit = within(h, first).await.unwrap();
        let took = within(h, join_all(others)).await;
        let took: Vec<Duration> = took.into_iter().map(Result::unwrap).collect();
        let margin = limit / 2;
        late = took
            .into_iter()
            .filter(|took| *took > limit + margin)
            .collect();
        if late.is_empty() {
            break;
        }
    }
    assert!(late.is_empty(), "these calls waited for others: {late:?}");
    tx.rollback().await.unwrap();
}

/// Publishes, expects a timeout, and returns the time that this took.
fn publish<E: Engine>(store: &Store<E>) -> JoinHandle<Duration> {
    let stream = store.stream("stream").unwrap();
    tokio::spawn(async move {
        let started = Instant::now();
        let error = error_of(stream.publish(&1).await);
        assert!(error.is_transient(), "trying again can help: {error:?}");
        started.elapsed()
    })
}

/// `close` ends waiting calls on every runtime at once.
// Guarantees: B5
pub(super) async fn close_ends_waiting_calls<H: Harness>(h: &H) {
    assert_soon(|| close_with_waiting_calls(h)).await;
}

/// Returns how long the waiting calls took to end.
async fn close_with_waiting_calls<H: Harness>(h: &H) -> Duration {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &0).await.unwrap();
    let stream = store.stream("stream").unwrap();
    let mut waiting = Vec::new();
    for number in 0..4 {
        let stream = stream.clone();
        let mut call = Box::pin(async move { stream.publish(&number).await });
        assert!(poll_immediate(&mut call).await.is_none(), "it waits");
        let on_another_runtime = number % 2 == 0;
        waiting.push(if on_another_runtime {
            tokio::spawn(on_thread(move || current_thread().block_on(call)))
        } else {
            tokio::spawn(call)
        });
    }
    let started = Instant::now();
    let closing = tokio::spawn(async move { store.close().await });
    for call in within(h, join_all(waiting)).await {
        let error = error_of(call.unwrap());
        assert!(is_store_closed(&error), "{error:?}");
    }
    let took = started.elapsed();
    drop(tx);
    within(h, closing).await.unwrap();
    took
}
