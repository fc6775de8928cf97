//! Checks for the workflow, fan-in, death notices and other data that ae310f8 first stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use alkstore::worker::{Failure, StepRetry};
use alkstore::{
    BoxedEngine, BoxedStore, DAY, EnqueueOpts, MemberEnd, QueueOpts, Result, SignalOutcome, Tx,
    WaitFilter,
};
use serde_json::Value;

use super::jobs::{check_plain, check_policies, drain};
use super::{NOW_AE310F8, POLICY_LEASE, Target};

/// Resumes a workflow that has completed one step, waits for a signal and has another buffered.
async fn finish_workflow(store: &BoxedStore) -> Result<()> {
    let checkouts = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<i64>();
    let worker = store.worker("new", ());
    let worker = worker.handle(checkouts.slots(1), async |mut run, order| {
        let charge = run.step("charge", async || Ok("charged twice".to_owned()));
        assert_eq!(charge.await?, format!("chärge {order}"));
        assert_eq!(run.signal("paid", DAY).await?, Some(250));
        assert_eq!(run.signal("note", DAY).await?, Some("early".to_owned()));
        Ok(())
    });
    let suspended = worker.drain_now().await?;
    assert_eq!((suspended.done, suspended.failures.len()), (0, 0));
    let order = checkouts.workflow_by_key("order 7");
    let pay = async || order.signal_untyped("paid", &250).await;
    assert_eq!(pay().await?, SignalOutcome::Live);
    let resumed = worker.drain_now().await?;
    assert_eq!(resumed.done, 1, "{resumed:?}");
    assert_eq!(pay().await?, SignalOutcome::NotFound);
    Ok(())
}

/// Resumes the same workflow through a retried step, a death and a requeue. No replay may change a
/// step key or repeat a transaction.
pub(super) async fn check_replays(target: Target, now: i64, id: i64) -> Result<()> {
    let store = target.open(now).await?;
    let checkouts = store
        .queue("checkouts", QueueOpts::default())?
        .typed::<i64>();
    let worker = store.worker("new", Arc::new(AtomicI64::new(0)));
    let worker = worker.handle(checkouts.slots(1), async move |mut run, _| {
        // In ae310f8, a key is the id and the FNV-1a hash of "{queue}\0{step}\0{payload}".
        assert_eq!(run.step_key("charge"), format!("{id}-f733a3be7bd8aa5b"));
        assert_eq!(run.step_key("ship"), format!("{id}-aed1cace0744e075"));
        // "charge" is already stored. `step` and `step_tx` store the same row.
        for (name, expected) in [("charge", "chärge 7"), ("invoice", "new")] {
            let value = run.step_tx(name, async |tx: &mut Tx<BoxedEngine>| {
                tx.enqueue_tx("effects", EnqueueOpts::default(), name)
                    .await?;
                Ok("new".to_owned())
            });
            assert_eq!(value.await?, expected);
            if name == "charge" {
                assert_eq!(run.signal("paid", DAY).await?, Some(250));
            }
        }
        let retry = StepRetry::attempts(2).backoff(Duration::ZERO);
        run.try_step("ship", retry, async || {
            match run.state.fetch_add(1, Ordering::Relaxed) {
                0 => Err("no courier".into()),
                _ => Ok(()),
            }
        })
        .await??;
        if run.id == id {
            return Err(Failure::permanent("outage"));
        }
        assert_eq!(run.signal("note", DAY).await?, Some("early".to_owned()));
        Ok(())
    });
    let outcome = checkouts.workflow(id).signal_untyped("paid", &250).await?;
    assert_eq!(outcome, SignalOutcome::Live);
    let drained = worker.drain_now().await?;
    let dead = checkouts.workflow(id).get().await?.expect("the dead job");
    assert_eq!(dead.last_error.as_deref(), Some("outage"), "{drained:?}");
    checkouts.requeue(id).await?;
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    assert_eq!(drain(&store, "effects").await?, ["invoice"]);
    store.close().await;
    Ok(())
}

/// ae310f8 suspended the workflow without a time, so its wait counts from its completed step.
pub(super) async fn check_suspended(target: Target, id: i64) -> Result<()> {
    let store = target.open(NOW_AE310F8).await?;
    let checkouts = store.queue("checkouts", QueueOpts::default())?;
    let all = WaitFilter::default();
    let short = Duration::from_secs(10);
    for (filter, expected) in [
        (all, vec![id]),
        (all.name("paid").min_age(short), vec![id]),
        (all.name("note"), vec![]),
        (all.min_age(DAY), vec![]),
    ] {
        let jobs = checkouts.suspended(filter, None, 10).await?.jobs;
        assert_eq!(
            Vec::from_iter(jobs.iter().map(|job| job.id)),
            expected,
            "{filter:?}"
        );
    }
    let job = checkouts.get_job(id).await?.expect("the workflow");
    let steps = store.steps(&job).await?;
    assert_eq!(steps[1].suspended_at, steps[0].ended_at);
    assert_eq!(store.waits(&[job]).await?, [Some(steps[1].clone())]);
    let signals = store.unexpected_signals(short, 10).await?;
    let signals = signals
        .iter()
        .map(|signal| (signal.job, &*signal.name, &*signal.awaited));
    assert_eq!(Vec::from_iter(signals), [(id, "note", "paid")]);

    finish_workflow(&store).await?;
    assert!(checkouts.suspended(all, None, 10).await?.jobs.is_empty());
    store.close().await;
    Ok(())
}

/// Completes a fan-in that has one done, one dead and one pending member.
async fn finish_fan_in(store: &BoxedStore) -> Result<()> {
    let sums = store.queue("sums", QueueOpts::default())?;
    assert!(sums.claim_one("new").await?.is_none());
    assert_eq!(drain(store, "rows").await?, [3]);
    let follow_up = sums.claim_one("new").await?.expect("the follow-up");
    let members = store.ended_members(follow_up.id, 0, 10).await?;
    assert_eq!(
        Vec::from_iter(members.iter().map(|member| member.end)),
        [MemberEnd::Done, MemberEnd::Dead, MemberEnd::Done]
    );
    assert!(follow_up.ack().await?);
    // The files of 33470df have another fan-in, which runs a saga's compensations in sequence.
    let remaining = store.fan_ins(0, 10).await?;
    assert!(remaining.iter().all(|fan_in| fan_in.queue == "saga-undo"));
    Ok(())
}

/// Checks everything that ae310f8 and later releases have stored. The checks consume jobs, so they
/// need separate copies of the data.
pub(super) async fn check_workflows(
    copies: [Target; 3],
    now: i64,
    expected: &[Value],
) -> Result<()> {
    let [plain, policies, target] = copies;
    check_plain(plain, now, expected).await?;
    check_policies(policies, now, expected).await?;

    let store = target.open(now).await?;
    finish_workflow(&store).await?;
    finish_fan_in(&store).await?;

    let doomed = store.queue("doomed", QueueOpts::default())?.typed::<i64>();
    doomed.job(&6).expires(DAY).send().await?;
    // Group "a" has a second job, which its rate limit holds back.
    assert_eq!(drain(&store, "tenants").await?, [1, 3]);
    assert!(drain(&store, "index").await?.is_empty());
    store.close().await;

    let store = target.open(now + POLICY_LEASE).await?;
    assert_eq!(drain(&store, "tenants").await?, [2]);
    assert_eq!(drain(&store, "index").await?, [1]);
    // Of all the ticks that the "sweep" schedule missed, only the latest fires.
    store.unschedule("tick").await?;
    store.worker("new", ()).schedules().drain_now().await?;
    assert_eq!(drain(&store, "index").await?, [0]);
    // The expired job adds a death notice to the stored one.
    assert!(drain(&store, "doomed").await?.is_empty());
    let notices = drain(&store, "doomed:deaths").await?;
    let errors = Vec::from_iter(notices.iter().map(|notice| &notice["error"]));
    assert_eq!(errors, ["boom", "expired"]);
    store.close().await;
    Ok(())
}
