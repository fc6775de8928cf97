//! What a worker's crash does to its jobs.

use std::future::pending;

use alkstore::worker::Failure;
use alkstore::{HOUR, QueueDef};

use super::*;
use crate::run::current_thread;
use crate::support::{count_rows, on_thread};

/// Runs a worker until `crash` is cancelled, and lets its leases expire.
async fn run_until_crash<H: Harness>(
    h: &H,
    store: &Store<H::Engine>,
    worker: Worker<H::Engine, StopToken>,
    crash: StopToken,
) {
    let run = worker.run(StopToken::new());
    // Dropping the runtime abandons the worker's claims, as a crash would.
    let process = on_thread(move || {
        let runtime = current_thread();
        runtime.spawn(run);
        runtime.block_on(crash.cancelled());
    });
    within(h, process).await;
    // With a single writer, leases don't expire until the worker's transaction has rolled back.
    count_rows::<H>(store).await;
    h.advance(400);
}

/// `has_lapsed` is set after a lease expires, but not after a failure, whether the job is retried or dies.
// Guarantees: K13
pub(super) async fn a_crash_can_be_told_from_a_failure<H: Harness>(h: &H) {
    let queue = with_attempts(&h.open().await, "work", 2);
    for crashes in [true, false] {
        let id = put(&queue, [0]).await[0];
        for is_retry in [false, true] {
            let claim = queue.claim_one("w").await.unwrap().unwrap();
            assert_eq!(claim.has_lapsed(), crashes && is_retry, "{:?}", claim.job());
            if crashes {
                h.advance(400);
            } else {
                assert!(claim.retry("busy", Some(0)).await.unwrap());
            }
        }
        assert!(queue.claim_one("w").await.unwrap().is_none());
        let dead = job(&queue, id).await;
        assert_eq!((dead.state, dead.has_lapsed()), (JobState::Dead, crashes));
    }
}

// Guarantees: H6
pub(super) async fn a_crash_uses_one_attempt_of_each_job_in_a_batch<H: Harness>(h: &H) {
    let (store, crashing, crash) = (h.open().await, h.open().await, StopToken::new());
    put(&jobs(&store), 0..3).await;
    let batches = jobs(&crashing).batches(3).wait(alkstore::HOUR);
    let worker = crashing.worker("w", crash.clone());
    let worker = worker.handle(batches, async |batch, _| {
        batch.state.cancel();
        pending::<Result<(), Failure>>().await
    });
    run_until_crash(h, &store, worker, crash).await;
    let claims = jobs(&store).claim_batch("next", 3).await.unwrap();
    let attempts = Vec::from_iter(claims.iter().map(|claim| claim.attempts));
    assert_eq!(
        attempts, [2; 3],
        "the crash must use one attempt of each job"
    );
}

/// This includes the jobs whose handlers had succeeded, but whose shared transaction hadn't committed.
// Guarantees: H7
pub(super) async fn a_crash_uses_one_attempt_of_each_job_in_a_transaction<H: Harness>(h: &H) {
    let (store, crashing) = (h.open().await, h.open().await);
    // The fatal job may happen to be the first in its transaction, so try several positions.
    for fatal in 10..30 {
        let (name, crash) = (format!("work-{fatal}"), StopToken::new());
        let queue = with_attempts(&store, &name, 3);
        put(&queue, 0..=fatal).await;
        let source = with_attempts(&crashing, &name, 3).slots(1).per_commit(30);
        let worker = crashing.worker("w", crash.clone());
        let worker = worker.handle_tx(source, async move |_, attempt, n| {
            if n == fatal {
                attempt.state.cancel();
                pending::<()>().await;
            }
            Ok(())
        });
        run_until_crash(h, &store, worker, crash).await;
        let claims = queue.claim_batch("next", 30).await.unwrap();
        // On a busy machine, a prefetched job may have been released before the crash.
        if claims.len() > 1 && claims.iter().all(|claim| claim.attempts == 2) {
            return;
        }
    }
    panic!("no crash used exactly one attempt of each job in a shared transaction");
}

const FRAGILE: QueueDef<i64> = QueueDef::new("fragile").backoff(HOUR, HOUR);

async fn lapse<H: Harness>(h: &H, queue: &TypedQueue<H::Engine, i64>, times: usize) {
    for _ in 0..times {
        assert!(queue.claim_one("crashing").await.unwrap().is_some());
        h.advance(62);
    }
}

/// Runs the ready jobs, and returns how many there were.
async fn run_ready<E: Engine>(store: &Store<E>) -> u64 {
    let worker = store.worker("w", ());
    let worker = worker.handle(store.queue_of(FRAGILE).slots(1), async |_, _| Ok(()));
    worker.run_until_idle(StopToken::new()).await.unwrap().done
}

// Guarantees: QD3
pub(super) async fn a_job_that_keeps_lapsing_waits_for_its_backoff<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue_of(FRAGILE);
    put(&queue, [0]).await;
    lapse(h, &queue, 2).await;
    assert_eq!(run_ready(&store).await, 1, "two lapses can be bad luck");

    let id = put(&queue, [0]).await[0];
    lapse(h, &queue, 3).await;
    for attempts in [3, 4] {
        assert_eq!(run_ready(&store).await, 0);
        let waiting = job(&queue, id).await;
        assert_eq!(
            (waiting.state, waiting.attempts),
            (JobState::Pending, attempts)
        );
        h.advance(3500);
        assert!(queue.claim_one("early").await.unwrap().is_none());
        h.advance(101);
        if attempts == 3 {
            lapse(h, &queue, 1).await;
        }
    }
    assert_eq!(run_ready(&store).await, 1, "it waits once for each lapse");
}

// Guarantees: QD3
pub(super) async fn a_failure_or_an_operator_ends_the_wait_after_lapses<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue_of(FRAGILE);
    put(&queue, [0]).await;
    lapse(h, &queue, 2).await;
    let claim = queue.claim_one("w").await.unwrap().unwrap();
    assert!(claim.retry("busy", Some(0)).await.unwrap());
    lapse(h, &queue, 2).await;
    assert_eq!(run_ready(&store).await, 1);

    let id = put(&queue, [0]).await[0];
    lapse(h, &queue, 3).await;
    assert_eq!(run_ready(&store).await, 0);
    h.advance(2);
    queue.run_now(id).await.unwrap();
    assert_eq!(run_ready(&store).await, 1);
}
