use super::*;

/// Cases that count claims fill all slots. With a free slot, a claim can be in flight at shutdown,
/// and take the released jobs once more.
const SLOTS: usize = 5;

/// Returns a worker whose handlers wait for their tokens, and then return an error or never end.
fn waiting<E: Engine>(
    store: &Store<E>,
    started: &Arc<AtomicUsize>,
    ends: bool,
) -> Worker<E, Arc<AtomicUsize>> {
    let worker = store.worker("w", Arc::clone(started));
    // With prefetch, a busy host that delays a job's start makes the worker release and reclaim it.
    let source = jobs(store).slots(SLOTS).no_prefetch();
    worker.handle(source, move |attempt, _| async move {
        attempt.state.fetch_add(1, Ordering::SeqCst);
        attempt.cancel.cancelled().await;
        if !ends {
            std::future::pending::<()>().await;
        }
        Err::<Done, _>("the worker stops".into())
    })
}

async fn all_started<H: Harness>(h: &H, started: &AtomicUsize, count: usize) {
    eventually(h, async || {
        (started.load(Ordering::SeqCst) == count).then_some(())
    })
    .await;
}

/// Asserts that jobs are ready, and that no attempt was counted.
async fn assert_released<E: Engine>(queue: &TypedQueue<E, i64>, ids: &[i64]) {
    for id in ids {
        let job = job(queue, *id).await;
        assert_eq!(
            (job.state, job.attempts, job.claims),
            (JobState::Pending, 0, 1)
        );
        assert_eq!(job.last_error, None);
    }
    let ready = queue.claim_batch("next", 100).await.unwrap();
    assert_eq!(ready.len(), ids.len());
}

/// Jobs that run when the worker stops are ready again at once, and the attempts do not count.
// Guarantees: K4
pub(super) async fn a_stop_releases_running_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let ids = put(&jobs(&store), [0; SLOTS]).await;
    let started = Arc::default();
    let running = Running::start(waiting(&store, &started, true).grace(Duration::ZERO));
    all_started(h, &started, SLOTS).await;
    let summary = running.stop(h).await;
    assert_eq!((summary.released, summary.done), (SLOTS as u64, 0));
    assert_released(&jobs(&store), &ids).await;
}

/// A job that ends within the grace is done.
// Guarantees: K4
pub(super) async fn a_stop_lets_running_jobs_end<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..2).await;
    let (started, release) = (StopToken::new(), StopToken::new());
    let worker = store.worker("w", (started.clone(), release.clone()));
    let worker = worker.handle(queue.slots(1), async |attempt, _| {
        attempt.state.0.cancel();
        attempt.state.1.cancelled().await;
        assert!(!attempt.cancel.is_cancelled());
        Ok(Done)
    });
    let mut running = Running::start(worker);
    within(h, started.cancelled()).await;
    running.stop.cancel();
    never(h, &mut running.task).await;
    release.cancel();
    assert_eq!(running.stop(h).await.done, 1);
    assert_eq!(
        job(&queue, ids[1]).await.claims,
        0,
        "no job was claimed after the stop"
    );
}

/// Dropping the run stops the worker, and its jobs are released.
// Guarantees: K4
pub(super) async fn a_dropped_run_releases_its_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, [0; SLOTS]).await;
    let started = Arc::default();
    let running = Running::start(waiting(&store, &started, true));
    all_started(h, &started, SLOTS).await;
    running.task.abort();
    for id in &ids {
        let released = async || (job(&queue, *id).await.attempts == 0).then_some(());
        eventually(h, released).await;
    }
    assert_released(&queue, &ids).await;
}

/// A handler that does not end after its token was cancelled is dropped, and its job is released.
// Guarantees: K4
pub(super) async fn a_handler_that_ignores_its_token_is_dropped<H: Harness>(h: &H) {
    let store = h.open().await;
    let ids = put(&jobs(&store), [0; SLOTS]).await;
    let started = Arc::default();
    let worker = waiting(&store, &started, false);
    let worker = worker
        .grace(Duration::ZERO)
        .abort_after(Duration::from_millis(1));
    let running = Running::start(worker);
    all_started(h, &started, SLOTS).await;
    assert_eq!(running.stop(h).await.released, SLOTS as u64);
    assert_released(&jobs(&store), &ids).await;
}

/// A worker whose store is closed ends with an error, whatever its parts are.
// Guarantees: K4
pub(super) async fn a_worker_ends_with_its_store<H: Harness>(h: &H) {
    for has_schedules in [false, true] {
        let store = h.open().await;
        let started = Arc::default();
        let mut worker = waiting(&store, &started, true).grace(Duration::ZERO);
        if has_schedules {
            worker = worker.schedules();
        }
        let running = Running::start(worker);
        put(&jobs(&store), [1]).await;
        all_started(h, &started, 1).await;
        store.close().await;
        let ended = within(h, running.task).await.unwrap();
        assert!(ended.is_err(), "{ended:?}");
        // For the next round.
        let store = h.open().await;
        h.advance(1000);
        let claims = jobs(&store).claim_batch("w", 100).await.unwrap();
        jobs(&store).ack_batch(&claims).await.unwrap();
    }
}
