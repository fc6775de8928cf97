use futures::future::join_all;

use super::*;

/// Concurrent claims of two stores share the limit. Each kind of end makes room, and wakes the queue.
// Guarantees: Y6
pub(super) async fn a_limit_holds_over_all_stores<H: Harness>(h: &H) {
    let (_, queue) = open(h, Policy::default().limit(3)).await;
    let other = work(&h.open().await);
    queue.clone().typed().each(&[1; 20]).send().await.unwrap();
    let claims = join_all(
        [&queue, &other]
            .repeat(4)
            .into_iter()
            .map(|queue| queue.claim_batch("w", 2)),
    )
    .await;
    let jobs = Vec::from_iter(claims.into_iter().flat_map(Result::unwrap));
    assert_eq!(jobs.len(), 3);
    for (way, job) in jobs.into_iter().enumerate() {
        let mut wakes = other.listen().await.unwrap();
        let ended = match way {
            0 => job.ack().await,
            1 => job.fail(None).await,
            _ => queue.cancel(job.id).await,
        };
        assert!(ended.unwrap());
        within(h, wakes.recv()).await.unwrap();
        claim(&other, [1]).await;
    }
    h.advance(400);
    claim(&queue, [1; 3]).await;
}

/// Claims of all stores are an interval apart, and a pause saves up no more than the burst.
// Guarantees: Y7
pub(super) async fn a_rate_spaces_claims_evenly<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default().rate(2, 2 * MINUTE)).await;
    let other = work(&h.open().await);
    queue.clone().typed().each(&[1; 20]).send().await.unwrap();
    claim(&queue, [1]).await;
    h.advance(30);
    claim(&other, []).await;
    let next = store.engine().next_ready("work").await.unwrap().unwrap();
    assert!(MINUTE / 4 < next && next <= MINUTE / 2, "{next:?}");
    h.advance(30);
    claim(&other, [1]).await;
    queue
        .set_policy(queue.policy().await.unwrap().burst(3))
        .await
        .unwrap();
    claim(&queue, []).await;
    h.advance(3600);
    claim(&queue, [1; 3]).await;
    // A clock that was ahead costs one interval.
    h.advance(-3600);
    claim(&queue, []).await;
    h.advance(60);
    claim(&queue, [1]).await;
}

/// A worker wakes for each claim of a rate that is finer than seconds.
// Guarantees: Y7
pub(super) async fn a_worker_follows_a_fast_rate<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default().rate(1, Duration::from_millis(10))).await;
    queue.clone().typed().each(&[1; 12]).send().await.unwrap();
    let (stop, begun) = (StopToken::new(), std::time::Instant::now());
    let worker = store
        .worker("w", ())
        .handle(queue.clone().typed().slots(8), async |_, _: i64| Ok(Done));
    let running = tokio::spawn(worker.run(stop.clone()));
    eventually(h, || async {
        listed(&queue, JobState::Pending)
            .await
            .is_empty()
            .then_some(())
    })
    .await;
    assert!(begun.elapsed() >= Duration::from_millis(110));
    stop.cancel();
    running.await.unwrap().unwrap();
}

/// A worker holds no more claims of a limited queue than it has slots, and follows a change of the limit.
// Guarantees: Y7
pub(super) async fn a_limited_queue_is_not_prefetched<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default().limit(10)).await;
    queue.clone().typed().each(&[1; 20]).send().await.unwrap();
    let (stop, (started, mut starts)) = (StopToken::new(), tokio::sync::mpsc::unbounded_channel());
    let start = |slots| {
        let worker = store.worker("w", started.clone()).grace(Duration::ZERO);
        let worker = worker.handle(
            queue.clone().typed().slots(slots).__prefetch(8),
            async |attempt, _: i64| {
                attempt.state.send(())?;
                attempt.cancel.cancelled().await;
                Ok(Done)
            },
        );
        tokio::spawn(worker.run(stop.clone()))
    };
    let first = start(1);
    within(h, starts.recv()).await;
    assert_eq!(listed(&queue, JobState::Processing).await.len(), 1);
    queue.set_policy(Policy::default().limit(1)).await.unwrap();
    let second = start(2);
    never(h, starts.recv()).await;
    queue.set_policy(Policy::default().limit(2)).await.unwrap();
    within(h, starts.recv()).await;
    stop.cancel();
    for worker in [first, second] {
        worker.await.unwrap().unwrap();
    }
}
