//! A strict deadline for signals.

use alkstore::MINUTE;

use super::support::*;

// Recipe

use std::time::SystemTime;

use alkstore::SignalName;
use alkstore::worker::{Attempt, Failure};

const BID: SignalName<(SystemTime, u64)> = SignalName::new("bid");

async fn auction(
    mut run: Attempt<App>,
    closes_at: SystemTime,
) -> Result<(), Failure> {
    let mut highest = 0;
    while let Some((sent_at, cents)) = run.receive_until(BID, closes_at).await?
        && sent_at <= closes_at
    {
        highest = highest.max(cents);
    }
    Ok(run.output(&highest)?)
}

// Tests

#[tokio::test]
async fn a_workflow_that_runs_late_ignores_late_bids() -> Result<(), Failure> {
    let (app, clock) = open().await?;
    let (auctions, closes_at) = (workflows(&app), app.store.now().await? + 3 * MINUTE);
    let worker = worker(&app).handle(auctions.slots(1), auction);
    let workflow = auctions.workflow(auctions.job(&closes_at).send().await?);
    worker.drain_now().await?;
    for cents in [10, 20, 30, 40] {
        workflow.signal(BID, &(app.store.now().await?, cents)).await?;
        clock.advance(2 * MINUTE);
    }
    worker.drain_now().await?;
    assert_eq!(workflow.get().await?.expect("a kept job").output_as()?, Some(20));
    Ok(())
}
