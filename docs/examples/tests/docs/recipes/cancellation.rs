//! Cancellation with clean-up.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::DAY;
use alkstore::worker::{Attempt, Failure};

async fn preorder(mut run: Attempt<App>, order: u64) -> Result<(), Failure> {
    let api = run.state.api.clone();
    let path = format!("/charge/{order}");
    run.step("charge", async || api.post(&path, &run.step_key("charge")).await).await?;

    if let Err(error) = run.sleep("until the release", 14 * DAY).await {
        if error.is_cancelled() {
            let path = format!("/refund/{order}");
            run.step("refund", async || api.post(&path, &run.step_key("refund")).await).await?;
        }
        return Err(error);
    }
    let path = format!("/ship/{order}");
    run.step("ship", async || api.post(&path, &run.step_key("ship")).await).await?;
    Ok(())
}

// Tests

#[tokio::test]
async fn a_preorder_is_either_refunded_or_shipped() -> Result<(), Finding> {
    for (explorer, cancel_after, state, expected) in [
        (all_faults(), DAY, JobState::Cancelled, [1, 1, 0]),
        (restarts(), 15 * DAY, JobState::Done, [1, 0, 1]),
    ] {
        explore(
            explorer,
            async |app| {
                workflows(app).job(&7_u64).send().await?;
                user_acts_after(app, cancel_after).await
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), preorder)
                .handle_tx(user(app).slots(1), async |tx, attempt, ()| {
                    workflows::<()>(&attempt.state).workflow(FIRST).request_cancel_tx(tx).await?;
                    Ok(())
                }),
            |api, job| {
                assert_eq!(job.state, state);
                assert_eq!(api.counts(["/charge/7", "/refund/7", "/ship/7"]), expected);
            },
        ).await?;
    }
    Ok(())
}
