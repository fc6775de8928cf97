//! Changing a handler while its workflows are running.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::DAY;
use alkstore::worker::{Attempt, Failure};

#[derive(serde::Serialize, serde::Deserialize)]
struct Signup {
    user: u64,
    #[serde(default)] // New, so it is false in the payloads that are already stored.
    gets_coupon: bool,
}

async fn onboard(mut run: Attempt<App>, signup: Signup) -> Result<(), Failure> {
    let api = run.state.api.clone();

    // Added for new workflows only.
    if signup.gets_coupon {
        let path = format!("/coupon/{}", signup.user);
        run.step("coupon", async || api.post(&path, &run.step_key("coupon")).await).await?;
    }
    // Removed. `strict_steps` needs the call for as long as any workflow has stored this step.
    run.step("survey", async || Ok(serde_json::Value::Null)).await?;

    // The original workflow.
    let path = format!("/welcome/{}", signup.user);
    run.step("welcome", async || api.post(&path, &run.step_key("welcome")).await).await?;
    run.sleep("trial", 14 * DAY).await?;
    let path = format!("/offer/{}", signup.user);
    run.step("offer", async || api.post(&path, &run.step_key("offer")).await).await?;

    // Added for all workflows. `strict_steps` allows that after the steps that they have stored.
    let path = format!("/crm/{}", signup.user);
    run.step("crm", async || api.post(&path, &run.step_key("crm")).await).await?;
    Ok(())
}

// Tests

async fn old_code(mut run: Attempt<App>, _: serde_json::Value) -> Result<(), Failure> {
    run.step("survey", async || run.state.api.get("/survey/7").await).await?;
    // The key differs from the new code's, so a repeated step would be counted.
    run.step("welcome", async || run.state.api.post("/welcome/7", "old").await).await?;
    run.sleep("trial", 14 * DAY).await
}

#[tokio::test]
async fn old_and_new_workflows_finish_on_the_new_code() -> Result<(), Finding> {
    for (explorer, is_old, expected) in [
        (all_faults(), true, [0, 1, 1, 1]),
        (restarts(), false, [1, 1, 1, 1]),
    ] {
        explore(
            explorer,
            async |app| {
                if is_old {
                    workflows(app).job(&serde_json::json!({ "user": 7 })).send().await?;
                    let old = worker(app).handle(workflows(app).slots(1).strict_steps(), old_code);
                    assert_eq!(old.drain_now().await?.snoozed, 1);
                } else {
                    workflows(app).job(&Signup { user: 7, gets_coupon: true }).send().await?;
                }
                Ok(())
            },
            |app| worker(app).handle(workflows(app).slots(1).strict_steps(), onboard),
            |api, job| {
                let counts = api.counts(["/coupon/7", "/crm/7", "/welcome/7", "/offer/7"]);
                if api.was_unhappy(&job) {
                    assert!(std::iter::zip(counts, expected).all(|(count, most)| count <= most));
                    return;
                }
                assert_eq!((job.state, counts), (JobState::Done, expected));
            },
        ).await?;
    }
    Ok(())
}
