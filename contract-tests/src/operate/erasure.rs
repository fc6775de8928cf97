use std::time::Duration;

use alkstore::engine::{AttemptCounts, Operate as _};
use alkstore::worker::StepRetry;
use alkstore::{DAY, EnqueueOutcome, HOUR, OnConflict, Policy, SignalName, TypedQueue};

use super::*;
use crate::Harness;
use crate::support::{error_of, within};

const GO: SignalName<i64> = SignalName::new("go");

/// Opens a store if its engine has erasure. Otherwise checks that the deletions say what is missing.
async fn open<H: Harness>(h: &H) -> Option<Store<H::Engine>> {
    let store = h.open().await;
    if store.engine().has_erasure() {
        return Some(store);
    }
    let purge = error_of(queue(&store).purge_history(|_| true, 1).await);
    for error in [purge, error_of(queue(&store).free_key("key").await)] {
        assert!(error.is_unsupported(), "{error:#}");
    }
    None
}

async fn with_policy<E: Engine>(
    store: &Store<E>,
    name: &str,
    policy: Policy,
) -> TypedQueue<E, i64> {
    let queue = store.queue(name, QueueOpts::default()).unwrap();
    queue.set_policy(policy).await.unwrap();
    queue.typed()
}

async fn send_keyed<E: Engine>(queue: &TypedQueue<E, i64>) -> EnqueueOutcome {
    let job = queue.job(&7).unique("key", OnConflict::Keep);
    job.unique_for(DAY).send().await.unwrap().outcome
}

async fn finish<E: Engine>(queue: &Queue<E>) -> usize {
    let jobs = queue.claim_batch("w", 10_000).await.unwrap();
    queue.ack_batch(&jobs).await.unwrap()
}

/// Only matching done and cancelled jobs are deleted, with their steps. A duplicate still doesn't run.
// Guarantees: A6
pub(super) async fn history_is_purged_without_its_keys<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let work = with_policy(&store, "work", Policy::default().keep_done(DAY)).await;
    send_keyed(&work).await;
    let ids = work.each(&[7, 7, 8]).send().await.unwrap();
    work.workflow(ids[0]).request_cancel().await.unwrap();
    let worker = (store.worker("w", ())).handle(work.slots(1), async |run, _| {
        run.step("step", async || Ok(())).await
    });
    assert_eq!(worker.drain_now().await.unwrap().done, 3);
    assert_eq!(work.purge_dead(|_| true, 9).await.unwrap().changed, 0);
    let dead = kill(&work, "", EnqueueOpts::default(), "broken").await;
    let live = work.job(&7).send().await.unwrap();
    let engine = store.engine();
    assert!(
        engine
            .delete_history("other", &ids)
            .await
            .unwrap()
            .is_empty()
    );
    assert!(
        engine
            .delete_history("work", &[dead, live])
            .await
            .unwrap()
            .is_empty()
    );

    let workflow = work.get_job(ids[1]).await.unwrap().unwrap();
    assert_eq!(store.steps(&workflow).await.unwrap().len(), 1);
    for (limit, purged) in [(1, 1), (9, 2), (9, 0)] {
        let purge = work.purge_history(|job| job.payload != b"8", limit);
        assert_eq!(purge.await.unwrap(), purged);
    }
    for (id, stays) in [
        (ids[0], false),
        (ids[1], false),
        (ids[2], true),
        (dead, true),
        (live, true),
    ] {
        assert_eq!(work.get_job(id).await.unwrap().is_some(), stays);
    }
    assert!(store.steps(&workflow).await.unwrap().is_empty());
    assert_ne!(send_keyed(&work).await, EnqueueOutcome::New);
}

/// A key is freed only in its own queue, and only once its job has finished.
// Guarantees: A6
pub(super) async fn only_a_finished_jobs_key_is_freed<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let work = with_policy(&store, "work", Policy::default()).await;
    let other = with_policy(&store, "other", Policy::default()).await;
    send_keyed(&work).await;
    assert!(!work.free_key("key").await.unwrap());
    assert_eq!(finish(&work).await, 1);
    assert!(!other.free_key("key").await.unwrap() && !work.free_key("Key").await.unwrap());
    assert_ne!(send_keyed(&work).await, EnqueueOutcome::New);
    assert!(work.free_key("key").await.unwrap());
    assert_eq!(send_keyed(&work).await, EnqueueOutcome::New);
}

/// Without `unique_for`, a dead workflow reserves nothing. A bulk restart needs the key's row, so that must stay.
// Guarantees: A6
pub(super) async fn a_dead_workflows_unreserved_key_is_not_freed<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let work = with_policy(&store, "work", Policy::default()).await;
    let job = work.job(&7).max_attempts(1).unique("key", OnConflict::Keep);
    job.send().await.unwrap();
    let worker = (store.worker("w", ())).handle(work.slots(1), async |run, _| {
        let call = async || Err::<(), _>("503".into());
        run.try_step("call", StepRetry::attempts(1), call).await?
    });
    assert_eq!(worker.drain_now().await.unwrap().dead, 1);
    assert!(!work.free_key("key").await.unwrap());
}

/// A queue is listed from the given time after its retention until its own sweep.
// Guarantees: A7
pub(super) async fn overdue_history_and_keys_are_found<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let cancelled = with_policy(&store, "cancelled", Policy::default().keep_done(DAY)).await;
    let done = with_policy(&store, "done", Policy::default().keep_done(DAY)).await;
    let keyed = with_policy(&store, "keyed", Policy::default()).await;
    let id = cancelled.job(&1).send().await.unwrap();
    cancelled.workflow(id).request_cancel().await.unwrap();
    done.job(&1).send().await.unwrap();
    send_keyed(&keyed).await;
    assert_eq!([finish(&done).await, finish(&keyed).await], [1, 1]);
    let unswept = async |min_age_s| {
        let mut names = store.engine().list_unswept_queues(min_age_s).await.unwrap();
        names.sort();
        names
    };
    assert!(unswept(0).await.is_empty());
    h.advance(26 * 3600);
    assert!(unswept(3 * 3600).await.is_empty());
    for (swept, queue) in [cancelled, done, keyed].into_iter().enumerate() {
        assert_eq!(unswept(3600).await, ["cancelled", "done", "keyed"][swept..]);
        queue.sweep_expired().await.unwrap();
    }
    assert!(unswept(0).await.is_empty());
}

/// One sweep deletes the group names, signals and members' results of deleted jobs, even if that takes several commits.
// Guarantees: A7
pub(super) async fn a_sweep_cleans_up_without_a_claim<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let work = with_policy(&store, "work", Policy::default().group_limit(1)).await;
    let members = with_policy(&store, "members", Policy::default()).await;
    members
        .each(&[0; 1100])
        .then(work.job(&0))
        .send()
        .await
        .unwrap();
    while finish(&members).await > 0 {}
    let mut tx = store.begin_tx().await.unwrap();
    for group in 0..210 {
        let name = format!("group {group}");
        let job = work.job(&0).group(&name).delay(group % 2 * HOUR);
        job.send_tx(&mut tx).await.unwrap();
    }
    tx.commit().await.unwrap();
    let id = work.job(&0).send().await.unwrap();
    let _ = work.workflow(id).signal(GO, &1).await.unwrap();
    let signalled = work.get_job(id).await.unwrap().unwrap();
    work.pause().await.unwrap();
    for state in [JobState::Waiting, JobState::Pending] {
        for id in list(&work, state, 1000).await {
            assert!(work.cancel(id).await.unwrap());
        }
    }

    work.sweep_expired().await.unwrap();
    work.resume().await.unwrap();
    let mut rows = h.bookkeeping().await;
    rows.retain(|(_, count)| *count > 0);
    assert_eq!(rows, []);
    assert!(store.signals(&signalled).await.unwrap().is_empty());
}

/// A worker that was recently active may be gone. A sweep still deletes a few groups' names, and all of
/// them while the queue is paused.
// Guarantees: A7
pub(super) async fn a_sweep_cleans_up_after_a_recent_worker<H: Harness>(h: &H) {
    let Some(store) = open(h).await else { return };
    let work = with_policy(&store, "work", Policy::default().group_limit(1)).await;
    let activity = [("work", AttemptCounts::new(1, 0, 0))];
    (store.engine().record_activity("w", &activity).await).unwrap();
    for (groups, pauses) in [(3, false), (210, true)] {
        let numbers = Vec::from_iter(0..groups);
        let jobs = work.each(&numbers).group_by(i64::to_string);
        jobs.send().await.unwrap();
        work.cancel_where(|_| true).run().await.unwrap();
        if pauses {
            work.pause().await.unwrap();
        }
        work.sweep_expired().await.unwrap();
        work.resume().await.unwrap();
        let mut rows = h.bookkeeping().await;
        rows.retain(|(_, count)| *count > 0);
        assert_eq!(rows, [], "{groups} groups");
    }
}

/// A signalled workflow, a follow-up and a group's next job all run if a sweep comes before their claim.
// Guarantees: A7
pub(super) async fn a_sweep_strands_no_waiting_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let work = with_policy(&store, "work", Policy::default().group_limit(1)).await;
    let members = with_policy(&store, "members", Policy::default()).await;
    let worker = (store.worker("w", ())).handle(work.slots(1), async |mut run, waits| {
        if waits == 1 {
            run.receive(GO, DAY).await?;
        }
        Ok(())
    });
    let workflow = work.job(&1).send().await.unwrap();
    assert_eq!(worker.drain_now().await.unwrap().done, 0);
    work.each(&[0; 2]).group("a").send().await.unwrap();
    work.job(&0).group("b").delay(HOUR).send().await.unwrap();
    members.each(&[0]).then(work.job(&0)).send().await.unwrap();
    assert_eq!([finish(&work).await, finish(&members).await], [1, 1]);
    let _ = work.workflow(workflow).signal(GO, &1).await.unwrap();

    work.sweep_expired().await.unwrap();
    h.advance(3700);
    assert_eq!(worker.drain_now().await.unwrap().done, 4);
}

/// A grouped follow-up that is never due looks like one that still waits for its members. A sweep
/// must not keep releasing it.
// Guarantees: A7
pub(super) async fn a_sweep_ends_beside_a_follow_up_that_is_never_due<H: Harness>(h: &H) {
    let store = h.open().await;
    let work = with_policy(&store, "work", Policy::default()).await;
    let never = work.job(&0).group("a").delay(Duration::MAX);
    work.each(&[0]).then(never).send().await.unwrap();
    assert_eq!(finish(&work).await, 1);
    within(h, work.sweep_expired()).await.unwrap();
    assert_eq!(finish(&work).await, 0);
}
