//! Checks that the sagas that 33470df first stored either complete or roll back, without repeating a step.

use alkstore::engine::locked;
use alkstore::{DAY, JobState, QueueOpts, Result, SagaState, StopToken};
use serde_json::Value;

use super::Target;
use super::expected::job_with_key;
use super::workflow_control::{GO, Log, logged_step, queue};

/// Each of the five orders has added two compensations:
///
/// 1. is waiting for a signal.
/// 2. has been rolled back, but its compensations haven't run.
/// 3. hasn't received its cancellation request yet.
/// 4. ran out of attempts before its point of no return.
/// 5. ran out of attempts in its point of no return, so it is in doubt.
pub(super) async fn finish_sagas(target: Target, now: i64, records: &[Value]) -> Result<()> {
    let [waiting, owing, in_doubt] = ["o1", "o4", "o5"].map(|key| job_with_key(records, key));
    let store = target.open(now).await?;
    let orders = queue(&store, "saga-orders")?;
    let undo = store.queue("saga-undo", QueueOpts::default())?;
    let undo = undo.typed::<String>();
    let log = Log::default();
    let worker = store.worker("new", log.clone());
    let worker = worker.handle(undo.slots(1), async |job, action| {
        locked(&job.state).push(action);
        Ok(())
    });
    let worker = worker.handle(orders.slots(1), async move |mut run, order| {
        for (compensation, step) in [("refund", "charge"), ("release", "reserve")] {
            let action = format!("{compensation} {order}");
            run.add_compensation(compensation, undo.job(&action))
                .await?;
            logged_step(&run, step, order).await?;
        }
        if order == 5 {
            // The order may have shipped, so the retry needs the key that 33470df used.
            assert_eq!(run.step_key("ship"), format!("{in_doubt}-91998f18372866c6"));
        } else {
            run.receive(GO, DAY).await?;
        }
        let ship = async || {
            locked(&run.state).push(format!("ship {order}"));
            Ok(())
        };
        run.point_of_no_return("ship", ship).await
    });
    let drain = async || -> Result<Vec<String>> {
        assert_eq!(worker.drain_now().await?.failures, []);
        Ok(std::mem::take(&mut *locked(&log)))
    };

    // The two rollbacks may interleave. A stable sort keeps the sequence within each.
    let mut undone = drain().await?;
    undone.sort_by_key(|action| action.chars().last());
    assert_eq!(undone, ["release 2", "refund 2", "release 3", "refund 3"]);

    orders.workflow(waiting).signal(GO, &1).await?;
    assert_eq!(drain().await?, ["ship 1"]);

    let is_owing = |job: &alkstore::Job| job.saga_state() == Some(SagaState::Owing);
    assert_eq!(orders.purge_dead(is_owing, 10).await?.changed, 1);
    assert_eq!(drain().await?, ["release 4", "refund 4"]);

    let job = orders.get_job(in_doubt).await?.expect("the dead job");
    assert_eq!(job.saga_state(), Some(SagaState::InDoubt));
    orders.requeue(in_doubt).await?;
    assert_eq!(drain().await?, ["ship 5"]);

    for id in [waiting, job_with_key(records, "o3"), owing, in_doubt] {
        assert!(orders.workflow(id).get().await?.is_none(), "job {id}");
    }
    store.close().await;
    Ok(())
}

/// The old release had a retention, but nothing swept. Support may have settled its dead sagas by hand.
pub(super) async fn keep_old_dead_sagas(target: Target, now: i64) -> Result<()> {
    target.set_retention_of_dead_jobs().await;
    let store = target.open(now + 3600).await?;
    let orders = queue(&store, "saga-orders")?;
    let undo = store.queue("saga-undo", QueueOpts::default())?;
    let log = Log::default();
    let worker = store.worker("new", log.clone());
    let worker = worker.handle(undo.typed::<String>().slots(1), async |job, action| {
        locked(&job.state).push(action);
        Ok(())
    });
    // The pause keeps the live orders from running. Sweeps ignore it.
    orders.pause().await?;
    let worker = worker.handle(orders.slots(1), async |_, _| Ok(()));
    orders.sweep_expired().await?;
    worker.run_until_idle(StopToken::new()).await?;

    // Order 2 was rolled back before the upgrade.
    assert_eq!(*locked(&log), ["release 2", "refund 2"]);
    let dead = orders.jobs(JobState::Dead, None, 9).await?.jobs;
    assert_eq!(dead.len(), 2);
    for state in [SagaState::Owing, SagaState::InDoubt] {
        assert!(dead.iter().any(|job| job.saga_state() == Some(state)));
    }
    store.close().await;
    Ok(())
}
