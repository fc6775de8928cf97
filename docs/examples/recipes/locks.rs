//! Waiting for a lock in a workflow.

use alkstore::testing::Finding;
use alkstore::{DAY, JobState, Policy};

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{MINUTE, SECOND};

async fn deploy(run: Attempt<App>, version: u64) -> Result<(), Failure> {
    let App { store, api } = &run.state;
    let locked = async || {
        let deploy = async |_: &_| api.post(&format!("/deploy/{version}"), &run.step_key("deploy")).await;
        store.run_locked("production", MINUTE, deploy).await?.ok_or(Failure::not_yet("production is locked"))
    };
    let for_an_hour = StepRetry::attempts(360).backoff(10 * SECOND).backoff_max(10 * SECOND).cancellable();
    run.try_step("deploy", for_an_hour, locked).await?.map_err(Failure::permanent)?;
    Ok(())
}

// Tests

#[tokio::test]
async fn a_workflow_waits_for_a_lock_without_failing() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            // This owner never releases the lock, so its lease has to expire.
            std::mem::forget(app.store.try_lock("production", "someone else", 25).await?.ok_or("not free")?);
            workflows(app).job(&7_u64).send().await?;
            let drained = worker(app).handle(workflows(app).slots(1), deploy).drain_now().await?;
            assert_eq!((drained.snoozed, drained.failures.len()), (1, 0));
            assert_eq!(app.api.counts(["/deploy/7"]), [0]);
            Ok(())
        },
        |app| worker(app).handle(workflows(app).slots(1), deploy),
        |api, job| {
            assert_eq!((job.state, job.errors.len()), (JobState::Done, 0));
            assert_eq!(api.counts(["/deploy/7"]), [1]);
        },
    ).await
}

#[tokio::test]
async fn a_group_admits_workflows_in_order_and_holds_across_waits() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            workflows::<u64>(app).set_policy(Policy::default().group_limit(1).keep_done(1000 * DAY)).await?;
            workflows(app).each(&[1_u64, 2, 3]).group("production").send().await?;
            Ok(())
        },
        |app| worker(app).handle(workflows(app).slots(3), async |mut run, version: u64| {
            let api = run.state.api.clone();
            if version > 1 && api.counts([&format!("/leave/{}", version - 1)]) == [0] {
                return Err(Failure::permanent("entered before the previous workflow had left"));
            }
            run.sleep("inside", MINUTE).await?;
            run.step("leave", async || api.post(&format!("/leave/{version}"), "key").await).await.map(drop)
        }),
        |api, _| assert_eq!(api.counts(["/leave/1", "/leave/2", "/leave/3"]), [1, 1, 1]),
    ).await
}
