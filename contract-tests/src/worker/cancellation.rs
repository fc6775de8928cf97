//! How cancellation affects the jobs that a worker has claimed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use alkstore::worker::Done;
use alkstore::{Engine, HOUR, Job, JobState, OnConflict, QueueOpts, Result, StopToken, Store};
use tokio::time::sleep;

use super::sources::Calls;
use super::{Running, all_ended, job, jobs, put};
use crate::support::{eventually, never};
use crate::{Extension, Harness};

/// The ways to cancel a job.
#[derive(Debug, Clone, Copy)]
enum Cancel {
    ById,
    Running,
    InTx,
    Unique,
    Members,
}

impl Cancel {
    async fn apply<E: Engine>(self, store: &Store<E>, job: &Job, key: &str) -> Result<bool> {
        let queue = jobs(store);
        match self {
            Self::ById => queue.cancel(job.id).await,
            Self::Running => queue.cancel_running(job.id).await,
            Self::InTx => {
                let mut tx = store.begin_tx().await?;
                let was_live = queue.cancel_tx(&mut tx, job.id).await?;
                tx.commit().await.map(|()| was_live)
            }
            Self::Unique => queue.cancel_unique(key).await,
            Self::Members => store.cancel_members(job.member_of.unwrap()).await,
        }
    }
}

/// Runs quick jobs in one slot. The first handler that finds the next job prefetched cancels it.
/// Returns whether that job started anyway.
async fn starts_after<H: Harness>(h: &H, store: &Store<H::Engine>, cancel: Cancel) -> bool {
    let queue = jobs(store);
    let follow_ups = store
        .queue("follow-ups", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let numbers = Vec::from_iter(0..200);
    let each = queue.each(&numbers);
    let ids = match cancel {
        Cancel::Unique => {
            let sent = each
                .unique_by(|n| n.to_string(), OnConflict::Keep)
                .send()
                .await;
            sent.unwrap().iter().map(|job| job.id).collect()
        }
        Cancel::Members => each.then(follow_ups.job(&0)).send().await.unwrap().members,
        _ => each.send().await.unwrap(),
    };
    let started = Calls::default();
    let cancelled = Arc::new(OnceLock::new());
    let state = (
        store.clone(),
        ids.clone(),
        started.clone(),
        Arc::clone(&cancelled),
    );
    let worker = store.worker("w", state);
    let running = Running::start(worker.handle(queue.slots(1), async move |attempt, n| {
        let (store, ids, started, cancelled) = &attempt.state;
        started.add(&[attempt.id]);
        // Only some handlers check, because the worker doesn't prefetch for slow ones.
        if n % 10 == 9
            && cancelled.get().is_none()
            && let Some(next) = ids.get(usize::try_from(n + 1)?)
        {
            let next = job(&jobs(store), *next).await;
            let key = (n + 1).to_string();
            if next.state == JobState::Processing && cancel.apply(store, &next, &key).await? {
                cancelled.set(next.id).unwrap();
            }
        }
        Ok(())
    }));
    all_ended(h, &queue, &ids).await;
    // Once a later job has run, the worker has been through everything that it prefetched.
    all_ended(h, &queue, &put(&queue, [0]).await).await;
    running.stop(h).await;
    started
        .all()
        .concat()
        .contains(cancelled.get().expect("no job was prefetched"))
}

/// A prefetched job doesn't start after the worker's own store has cancelled it, by any method.
// Guarantees: K3
pub(super) async fn a_prefetched_job_does_not_start_after_a_local_cancel<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut methods = vec![Cancel::ById, Cancel::Running];
    if h.has(Extension::CancelInTx) {
        methods.extend([Cancel::InTx, Cancel::Unique]);
    }
    if h.has(Extension::FanIns) {
        methods.push(Cancel::Members);
    }
    let mut missed = Vec::new();
    for cancel in methods {
        if starts_after(h, &store, cancel).await {
            missed.push(cancel);
        }
    }
    assert!(missed.is_empty(), "the job started after {missed:?}");
}

/// A prefetched job doesn't start if another store cancelled it more than half a second ago.
// Guarantees: K3
pub(super) async fn a_prefetched_job_does_not_start_long_after_a_remote_cancel<H: Harness>(h: &H) {
    // The worker finds cancelled jobs with `ended_jobs`, which is part of the `Policies` extension.
    let store = h.open().await;
    let other_store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..3).await;
    let started = Calls::default();
    let finish = StopToken::new();
    let worker = store.worker("w", (started.clone(), finish.clone()));
    let running = Running::start(worker.handle(
        queue.slots(1).__prefetch(2),
        async |attempt, n| {
            let (started, finish) = &attempt.state;
            started.add(&[n]);
            finish.cancelled().await;
            Ok(Done)
        },
    ));
    started.first(h, 1).await;
    eventually(h, async || {
        (job(&queue, ids[1]).await.claims > 0).then_some(())
    })
    .await;
    assert!(jobs(&other_store).cancel(ids[1]).await.unwrap());
    sleep(Duration::from_millis(600)).await;
    finish.cancel();
    all_ended(h, &queue, &ids).await;
    running.stop(h).await;
    assert_eq!(started.all(), [[0], [2]]);
}

/// `cancel_running` of a pending job renews no lease, so its cost doesn't grow with the number of
/// running jobs. It still interrupts a job that is running.
// Guarantees: K3
pub(super) async fn cancelling_pending_jobs_renews_no_lease<H: Harness>(h: &H) {
    // The worker finds cancelled jobs with `ended_jobs`, which is part of the `Policies` extension.
    let store = h.open().await;
    let other_store = h.open().await;
    let queue = jobs(&store);
    let remote = jobs(&other_store);
    let ids = put(&queue, 0..2).await;
    let pending = queue.each(&[9; 10]).delay(HOUR).send().await.unwrap();
    let started = Calls::default();
    let interrupted = Calls::default();
    let worker = store.worker("w", (started.clone(), interrupted.clone()));
    let running = Running::start(worker.handle(queue.slots(2), async |attempt, n| {
        let (started, interrupted) = &attempt.state;
        started.add(&[n]);
        attempt.cancel.cancelled().await;
        interrupted.add(&[n]);
        Ok(())
    }));
    started.first(h, 2).await;
    // This also proves that the worker is listening for cancellations by now.
    assert!(remote.cancel_running(ids[0]).await.unwrap());
    assert_eq!(interrupted.first(h, 1).await, [[0]]);

    let deadline = job(&queue, ids[1]).await.claim_expires_at;
    for id in pending {
        assert!(remote.cancel_running(id).await.unwrap());
        // Far enough to make a renewal visible, but not to make one due.
        h.advance(1);
    }
    let renewed = eventually(h, async || {
        (job(&queue, ids[1]).await.claim_expires_at != deadline).then_some("a renewed lease")
    });
    never(h, renewed).await;

    assert!(remote.cancel_running(ids[1]).await.unwrap());
    assert_eq!(interrupted.first(h, 2).await, [[0], [1]]);
    assert_eq!(running.stop(h).await.lost, 2);
}
