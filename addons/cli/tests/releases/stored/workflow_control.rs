//! Checks for the cancellations, failed steps, continuations and error histories that c3c0658 first
//! stored.

use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, JobState, QueueOpts, Result, SignalName, SignalOutcome,
    TypedQueue, WaitFilter,
};
use serde_json::Value;

use super::Target;
use super::expected::job_with_key;

pub(super) const GO: SignalName<i64> = SignalName::new("go");

/// The steps whose bodies have run.
pub(super) type Log = Arc<Mutex<Vec<String>>>;

pub(super) async fn check_workflow_control(
    target: Target,
    now: i64,
    records: &[Value],
) -> Result<()> {
    let store = target.open(now).await?;
    let preorders = ["p1", "p2", "p3"].map(|key| job_with_key(records, key));
    finish_cancellations(&store, preorders).await?;
    finish_saga(&store).await?;
    finish_continuation(&store, job_with_key(records, "c")).await?;
    requeue_with_error_history(&store).await?;
    store.close().await;
    Ok(())
}

pub(super) fn queue(store: &BoxedStore, name: &str) -> Result<TypedQueue<BoxedEngine, i64>> {
    Ok(store.queue(name, QueueOpts::default())?.typed())
}

pub(super) async fn logged_step(run: &Attempt<Log>, name: &str, order: i64) -> Result<(), Failure> {
    let log = async || {
        locked(&run.state).push(format!("{name} {order}"));
        Ok(())
    };
    run.step(name, log).await
}

/// Order 1 is already cancelled, order 2 is suspended in the middle of its clean-up, and order 3
/// hasn't received its cancellation request yet.
async fn finish_cancellations(store: &BoxedStore, ids: [i64; 3]) -> Result<()> {
    let preorders = queue(store, "preorders")?;
    let suspended = preorders.suspended(WaitFilter::default(), None, 10).await?;
    let mut suspended = Vec::from_iter(suspended.jobs.iter().map(|job| job.id));
    suspended.sort_unstable();
    assert_eq!(suspended, ids[1..]);
    let requested_at = preorders.workflow(ids[2]).cancel_requested_at().await?;
    assert!(requested_at.is_some());

    let log = Log::default();
    let worker = store.worker("new", log.clone());
    let worker = worker.handle(preorders.slots(1), async |mut run, order| {
        logged_step(&run, "charge", order).await?;
        let slept = run.sleep("release", DAY).await;
        assert!(slept.as_ref().is_err_and(Failure::is_cancelled));
        logged_step(&run, "refund", order).await?;
        if order == 2 {
            assert_eq!(run.receive(GO, DAY).await?, Some(1));
        }
        logged_step(&run, "tell", order).await?;
        slept
    });
    let drained = worker.drain_now().await?;
    assert_eq!(drained.cancelled, 1, "{drained:?}");
    let sent = preorders.workflow_by_key("p2").signal(GO, &1).await?;
    assert_eq!(sent, SignalOutcome::Live);
    let drained = worker.drain_now().await?;
    assert_eq!(drained.cancelled, 1, "{drained:?}");
    assert_eq!(*locked(&log), ["refund 3", "tell 3", "tell 2"]);
    for id in ids {
        let job = preorders.workflow(id).get().await?.expect("the kept job");
        assert_eq!(job.state, JobState::Cancelled);
    }
    Ok(())
}

/// The step's final failure is stored, so it is replayed even though the handler now allows more
/// tries.
async fn finish_saga(store: &BoxedStore) -> Result<()> {
    let trips = queue(store, "trips")?;
    let worker = store.worker("new", Log::default());
    let worker = worker.handle(trips.slots(1), async |mut run, _| {
        let flight = run.try_step("flight", StepRetry::attempts(5), async || Ok(()));
        let error = flight.await?.expect_err("the stored failure");
        assert!(error.message().ends_with("sold out"), "{error:?}");
        assert_eq!(run.receive(GO, DAY).await?, Some(1));
        Ok(())
    });
    trips.workflow_by_key("t").signal(GO, &1).await?;
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    Ok(())
}

/// The cart has continued twice. It continues once more, and its step keys must not change.
async fn finish_continuation(store: &BoxedStore, id: i64) -> Result<()> {
    let carts = queue(store, "carts")?;
    let worker = store.worker("new", Log::default());
    let worker = worker.handle(carts.slots(1), async move |mut run, total| {
        // In c3c0658, the hashed text ends with a NUL and the number of continuations, as eight
        // big-endian bytes.
        if total == 10 {
            assert_eq!(run.step_key("total"), format!("{id}-52c86af78089f600"));
            return Ok(());
        }
        assert_eq!(run.step_key("total"), format!("{id}-bef37657c2c6d45f"));
        let added = run.receive(GO, DAY).await?.ok_or("no signal")?;
        run.continue_with(&(total + added)).await
    });
    carts.workflow(id).signal(GO, &3).await?;
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    Ok(())
}

/// In a3e605c, the workflow stored its step key as a step's result. A different key would charge twice.
pub(super) async fn finish_payment(target: Target, now: i64, records: &[Value]) -> Result<()> {
    let store = target.open(now).await?;
    let payments = queue(&store, "key-payments")?;
    let worker = store.worker("new", ());
    let worker = worker.handle(payments.slots(1), async |mut run, _| {
        let stored = run.step("note", async || Ok(String::new())).await?;
        assert_eq!(run.step_key("charge"), stored);
        run.receive(GO, DAY).await.map(drop)
    });
    let payment = payments.workflow(job_with_key(records, "p"));
    payment.signal(GO, &1).await?;
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    store.close().await;
    Ok(())
}

async fn requeue_with_error_history(store: &BoxedStore) -> Result<()> {
    let flaky = queue(store, "flaky")?;
    let dead = flaky.jobs(JobState::Dead, None, 1).await?.jobs[0].id;
    let requeued = flaky.requeue(dead).await?.expect("the new id");
    let job = flaky.get_job(requeued).await?.expect("the new job");
    let errors = Vec::from_iter(job.errors.iter().map(|error| &*error.message));
    assert_eq!(errors, ["401", "429"]);
    Ok(())
}
