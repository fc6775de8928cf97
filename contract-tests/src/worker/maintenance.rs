//! The schedules and sweeps that a worker runs without being told to.

use alkstore::{HOUR, ScheduleOpts};

use super::*;

/// Returns a worker that only has a handler for [`jobs`].
fn plain_worker<E: Engine>(store: &Store<E>) -> Worker<E, ()> {
    let worker = store.worker("w", ());
    worker.handle(jobs(store).slots(1), async |_, _| Ok(()))
}

async fn hourly<E: Engine>(store: &Store<E>, name: &str, queue: &str) {
    let scheduled = store.schedule(name, "@every 1h", queue, &7, ScheduleOpts::default());
    scheduled.await.unwrap();
}

/// Returns whether a scheduler has taken its lock, which is the only one in these cases.
async fn has_scheduler<E: Engine>(store: &Store<E>) -> bool {
    !store.engine().list_locks("", 1).await.unwrap().is_empty()
}

/// Another process adds the schedule while the worker is running.
// Guarantees: CR18
pub(super) async fn a_worker_fires_schedules_once_one_sends_to_its_queue<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    hourly(&other, "foreign", "other").await;
    let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
    let worker = store.worker("w", sender);
    let running = Running::start(worker.handle(jobs(&store).slots(1), async |attempt, n| {
        Ok(attempt.state.send(n)?)
    }));
    never(
        h,
        eventually(h, async || has_scheduler(&other).await.then_some(())),
    )
    .await;

    let own = other.schedule("own", "@every 1s", "work", &7, ScheduleOpts::default());
    own.await.unwrap();
    h.advance(1);
    assert_eq!(within(h, ticks.recv()).await, Some(7));
    running.stop(h).await;
}

// Guarantees: CR18, K18
pub(super) async fn short_lived_workers_fire_the_schedules_of_their_queues<H: Harness>(h: &H) {
    let store = h.open().await;
    let foreign = store.queue("other", QueueOpts::default()).unwrap();
    // The worker's own schedule isn't on the first page of the list.
    for n in 0..101 {
        hourly(&store, &format!("foreign {n}"), "other").await;
    }
    h.advance(3601);
    let until_idle = async || {
        let run = plain_worker(&store).run_until_idle(StopToken::new());
        within(h, run).await.unwrap().done
    };
    let drain = async || plain_worker(&store).drain_now().await.unwrap().done;
    assert_eq!((until_idle().await, drain().await), (0, 0));
    assert!(foreign.claim_one("w").await.unwrap().is_none());

    hourly(&store, "own", "work").await;
    h.advance(3601);
    assert_eq!(until_idle().await, 1);
    h.advance(3600);
    assert_eq!(drain().await, 1);
}

// Guarantees: CR18
pub(super) async fn a_paused_schedule_starts_no_scheduler<H: Harness>(h: &H) {
    let store = h.open().await;
    hourly(&store, "own", "work").await;
    assert!(store.pause_schedule("own").await.unwrap());
    let running = Running::start(plain_worker(&store));
    let started = || eventually(h, async || has_scheduler(&store).await.then_some(()));
    never(h, started()).await;
    assert!(store.resume_schedule("own").await.unwrap());
    started().await;
    running.stop(h).await;
}

// Guarantees: K1
pub(super) async fn workers_sweep_by_default_but_drains_only_on_request<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let queue = store.queue("work", opts).unwrap().typed::<i64>();
    let kill = async || {
        let id = put(&queue, [0]).await[0];
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        assert!(claim.fail(None).await.unwrap());
        id
    };
    let exists = async |id| queue.get_job(id).await.unwrap().is_some();

    let id = kill().await;
    plain_worker(&store).drain_now().await.unwrap();
    assert!(exists(id).await);
    let run = plain_worker(&store).run_until_idle(StopToken::new());
    within(h, run).await.unwrap();
    assert!(!exists(id).await);

    let id = kill().await;
    plain_worker(&store).sweep(HOUR).drain_now().await.unwrap();
    assert!(!exists(id).await);
}
