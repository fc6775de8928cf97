//! Checks for the concurrent steps and the `free_group_on_retry` backoff that 61a56ef first stored.

use alkstore::worker::StepRetry;
use alkstore::{QueueOpts, Result};

use super::jobs::drain;
use super::workflow_control::queue;
use super::{POLICY_LEASE, Target};

/// Of the workflow's three branches, "credit" has completed, "fraud" is waiting for its second try,
/// and "address" has failed permanently.
pub(super) async fn finish_branches(target: Target, now: i64) -> Result<()> {
    let store = target.open(now + POLICY_LEASE).await?;
    let reviews = queue(&store, "branch-reviews")?;
    let worker = store.worker("new", ());
    let worker = worker.handle(reviews.slots(1), async |run, _| {
        let branches = run.all((
            run.step("credit", async || Ok(0)),
            run.try_step("fraud", StepRetry::attempts(5), async || Ok(1)),
            run.try_step("address", StepRetry::attempts(5), async || Ok(2)),
        ));
        let (credit, fraud, address) = branches.await?;
        assert_eq!((credit, fraud?), (6, 1));
        let error = address.expect_err("the stored failure");
        assert!(error.message().ends_with("429"), "{error:?}");
        Ok(())
    });
    let drained = worker.drain_now().await?;
    assert_eq!(drained.done, 1, "{drained:?}");
    store.close().await;
    Ok(())
}

/// The stored job lets its group's next job run during its backoff, and is retried afterwards.
pub(super) async fn finish_backoff(target: Target, now: i64) -> Result<()> {
    let store = target.open(now).await?;
    let hooks = store.queue("branch-hooks", QueueOpts::default())?;
    let hooks = hooks.typed::<String>();
    hooks.job(&"new".to_owned()).group("tenant").send().await?;
    assert_eq!(drain(&store, "branch-hooks").await?, ["new"]);
    store.close().await;

    let store = target.open(now + POLICY_LEASE).await?;
    assert_eq!(drain(&store, "branch-hooks").await?, ["old"]);
    store.close().await;
    Ok(())
}
