use std::future::pending;

use alkstore::JobState;

use super::*;

/// A job tells a lapse from a failure, in each state and after an earlier error.
// Guarantees: K13
pub(in crate::worker) async fn a_job_shows_that_its_lease_has_lapsed<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store
        .queue("work", QueueOpts::default().max_attempts(5))
        .unwrap()
        .typed();
    let ids = put(&queue, [0]).await;
    let claim = async || {
        h.advance(400);
        queue.claim_one("w").await.unwrap()
    };
    assert!(!claim().await.unwrap().has_lapsed());
    let second = claim().await.unwrap();
    assert!(second.has_lapsed());
    assert!(second.retry("busy", Some(0)).await.unwrap());
    assert!(!claim().await.unwrap().has_lapsed());
    for _ in 0..2 {
        let lapsed = claim().await.unwrap();
        assert!(lapsed.has_lapsed());
        assert_eq!(
            lapsed.last_error.as_deref(),
            Some("the lease lapsed; an earlier attempt failed: busy")
        );
    }
    assert!(claim().await.is_none());
    assert!(job(&queue, ids[0]).await.has_lapsed());
}

/// The jobs that run beside one that ends its process each time are done, and only that one dies.
// Guarantees: K13
pub(in crate::worker) async fn a_job_that_kills_its_process_dies_alone<H: Harness>(h: &H) {
    let queue = leased(&h.open().await, 300);
    let ids = put(&queue, [0, 0, -1, 0]).await;
    let worker = |store: Store<H::Engine>, killed: &StopToken| {
        store.worker("w", killed.clone()).handle(
            leased(&store, 300).slots(4),
            async |attempt, n| {
                if n < 0 {
                    attempt.state.cancel();
                    pending::<()>().await;
                }
                sleep(Duration::from_millis(100)).await;
                Ok(Done)
            },
        )
    };
    for _ in 0..3 {
        let killed = StopToken::new();
        let run = worker(h.open().await, &killed).run(StopToken::new());
        // The end of its runtime leaves the claims of a worker as the end of its process does.
        let process = on_thread(move || {
            let runtime = current_thread();
            runtime.spawn(run);
            runtime.block_on(killed.cancelled());
        });
        within(h, process).await;
        h.advance(400);
    }
    let running = Running::start(worker(h.open().await, &StopToken::new()));
    all_ended(h, &queue, &ids).await;
    running.stop(h).await;
    for (n, id) in ids.iter().enumerate() {
        let left = queue
            .get_job(*id)
            .await
            .unwrap()
            .map(|job| (job.state, job.has_lapsed()));
        assert_eq!(left, (n == 2).then_some((JobState::Dead, true)), "job {n}");
    }
}
