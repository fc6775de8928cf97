//! A subscription that bills until it is cancelled.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use std::time::SystemTime;

use alkstore::DAY;
use alkstore::worker::{Attempt, Failure};

#[derive(serde::Serialize, serde::Deserialize)]
struct Plan {
    customer: u64,
    due: SystemTime,
}

async fn subscription(mut run: Attempt<App>, plan: Plan) -> Result<(), Failure> {
    // A cancellation ends the workflow here.
    run.sleep_until("due", plan.due).await?;

    let path = format!("/bill/{}", plan.customer);
    run.step("bill", async || {
        run.state.api.post(&path, &run.step_key("bill")).await
    })
    .await?;

    run.continue_with(&Plan {
        due: plan.due + 30 * DAY,
        ..plan
    })
    .await
}

// Tests

#[tokio::test]
async fn each_period_is_billed_once_until_the_cancellation() -> Result<(), Finding> {
    explore(
        all_faults(),
        async |app| {
            let due = app.store.now().await? - DAY;
            workflows(app).job(&Plan { customer: 7, due }).send().await?;
            user_acts_after(app, 45 * DAY).await
        },
        |app| worker(app)
            .handle(workflows(app).slots(1), subscription)
            .handle_tx(user(app).slots(1), user_cancels),
        |api, job| {
            if api.was_unhappy(&job) {
                let ending = (job.state, api.counts(["/bill/7"]));
                assert!(matches!(ending, (JobState::Dead | JobState::Cancelled, [0..=2])));
                return;
            }
            assert_eq!(job.state, JobState::Cancelled);
            assert_eq!(api.counts(["/bill/7"]), [2]);
        },
    ).await
}
