//! Jobs that a worker claims ahead of its free slots.

use super::*;

/// With a prefetch, further jobs are claimed but do not run before a slot is free. A stop releases them at
/// once, and their attempts do not count.
// Guarantees: K1
pub(super) async fn prefetched_jobs_wait_for_a_slot<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..6).await;
    let (started, release) = (Arc::new(AtomicUsize::new(0)), StopToken::new());
    let worker = store.worker("w", (Arc::clone(&started), release.clone()));
    let worker = worker.handle(queue.slots(1).__prefetch(3), async |attempt, _| {
        let (started, release) = &attempt.state;
        started.fetch_add(1, Ordering::SeqCst);
        release.cancelled().await;
        Ok(Done)
    });
    let running = Running::start(worker);
    let state = async |number: usize| job(&queue, ids[number]).await.state;
    // The jobs are claimed a little before the first one starts.
    eventually(h, async || {
        let is_claimed = state(3).await == JobState::Processing;
        (is_claimed && started.load(Ordering::SeqCst) == 1).then_some(())
    })
    .await;
    assert_eq!(state(4).await, JobState::Pending);
    running.stop.cancel();
    eventually(h, async || {
        (state(3).await == JobState::Pending).then_some(())
    })
    .await;
    assert_eq!(state(0).await, JobState::Processing);
    release.cancel();
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.released), (1, 3));
    let released = job(&queue, ids[1]).await;
    assert_eq!((released.attempts, released.claims), (0, 1));
    assert_eq!(started.load(Ordering::SeqCst), 1);
}

/// A job that is cancelled while it waits for a slot does not start when one is free.
// Guarantees: K1
pub(super) async fn a_prefetched_job_that_is_cancelled_never_starts<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..3).await;
    let tokens: [_; 4] = std::array::from_fn(|_| StopToken::new());
    let [release, second, noticed, third] = tokens.clone();
    let worker = store.worker("w", tokens);
    let worker = worker.handle(queue.slots(2).__prefetch(1), async |attempt, n| {
        let [release, second, noticed, third] = &attempt.state;
        match n {
            0 => {}
            1 => {
                second.cancel();
                attempt.cancel.cancelled().await;
                noticed.cancel();
            }
            _ => third.cancel(),
        }
        release.cancelled().await;
        Ok(Done)
    });
    let running = Running::start(worker);
    eventually(h, async || {
        (job(&queue, ids[2]).await.state == JobState::Processing).then_some(())
    })
    .await;
    // The second would not start either if its cancel came first.
    within(h, second.cancelled()).await;
    // The worker checks all its claims at once. So it has noticed both when it has noticed the second.
    for id in [ids[2], ids[1]] {
        assert!(queue.cancel_running(id).await.unwrap());
    }
    within(h, noticed.cancelled()).await;
    release.cancel();
    all_ended(h, &queue, &ids).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.lost), (1, 2));
    assert!(!third.is_cancelled(), "it started");
}

/// A worker that decides by itself claims nothing ahead of slow handlers. Jobs that it has claimed ahead of
/// quick ones go back without an attempt when a slow one holds them up.
// Guarantees: K1
pub(super) async fn jobs_claimed_ahead_go_back_when_handlers_become_slow<H: Harness>(h: &H) {
    let store = h.open().await;
    assert!(
        !prefetches_and_releases(h, &store, 0).await,
        "a job was prefetched before any handler had finished"
    );
    // On a busy host, even quick handlers can be too slow for prefetching, so try again.
    for quick in 200..220 {
        if prefetches_and_releases(h, &store, quick).await {
            return;
        }
    }
    panic!("the worker never prefetched for quick handlers");
}

/// Runs `quick` jobs and then a slow one, and asserts that another worker can claim the next job
/// meanwhile. Returns whether that job had been prefetched.
async fn prefetches_and_releases<H: Harness>(
    h: &H,
    store: &Store<H::Engine>,
    quick: usize,
) -> bool {
    let queue = store
        .queue(&format!("after {quick}"), QueueOpts::default())
        .unwrap()
        .typed();
    put(&queue, vec![0; quick]).await;
    let slow = put(&queue, [1; 3]).await;
    let (started, release) = (StopToken::new(), StopToken::new());
    let worker = store.worker("w", (started.clone(), release.clone()));
    let running = Running::start(worker.handle(queue.slots(1), async |attempt, is_slow| {
        if is_slow == 1 {
            attempt.state.0.cancel();
            attempt.state.1.cancelled().await;
        }
        Ok(Done)
    }));
    within(h, started.cancelled()).await;
    eventually(h, async || {
        (job(&queue, slow[1]).await.attempts == 0).then_some(())
    })
    .await;
    // A claim that was still in flight may have prefetched the job since.
    let next = eventually(h, async || queue.claim_one("another").await.unwrap()).await;
    assert_eq!(next.attempts, 1, "prefetching used up an attempt");
    let was_prefetched = next.claims > 1;
    assert!(next.ack().await.unwrap());
    release.cancel();
    all_ended(h, &queue, &slow).await;
    assert_eq!(running.stop(h).await.done, quick as u64 + 2);
    was_prefetched
}
