//! Polling another service.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::MINUTE;
use alkstore::worker::{Attempt, Failure, StepRetry};

async fn export(run: Attempt<App>, id: u64) -> Result<(), Failure> {
    let api = &run.state.api;
    let path = format!("/exports/{id}");
    run.step("start", async || api.post(&path, &run.step_key("start")).await).await?;

    let poll = async || {
        let link = api.find(&format!("{path}/link")).await?;
        link.ok_or(Failure::not_yet("the export is still running"))
    };
    let every_minute = StepRetry::attempts(60).backoff(MINUTE).backoff_max(MINUTE).cancellable();
    let link = run.try_step("poll", every_minute, poll).await?.map_err(Failure::permanent)?;
    Ok(run.output(&link)?)
}

// Tests

#[tokio::test]
async fn polling_ends_with_the_result_or_the_last_try() -> Result<(), Finding> {
    for (explorer, polls, state, link) in [
        (all_faults(), 1, JobState::Done, Some("reply to /exports/7/link")),
        (restarts(), 60, JobState::Dead, None),
    ] {
        explore(
            explorer,
            async |app| {
                app.api.withhold("/exports/7/link", polls);
                workflows(app).job(&7_u64).send().await?;
                Ok(())
            },
            |app| worker(app).handle(workflows(app).slots(1).strict_steps(), export),
            |api, job| {
                if api.was_unhappy(&job) {
                    assert!(matches!(job.state, JobState::Dead | JobState::Cancelled));
                    assert!(matches!(api.counts(["/exports/7"]), [0 | 1]));
                    return;
                }
                assert_eq!(job.state, state);
                assert_eq!(job.output_as::<String>().expect("a string").as_deref(), link);
                assert_eq!(api.counts(["/exports/7"]), [1]);
            },
        ).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_request_ends_the_polling() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            app.api.withhold("/exports/7/link", u32::MAX);
            workflows(app).job(&7_u64).send().await?;
            user_acts_after(app, 3 * MINUTE).await
        },
        |app| worker(app)
            .handle(workflows(app).slots(1).strict_steps(), export)
            .handle_tx(user(app).slots(1), user_cancels),
        |_, job| assert_eq!(job.state, JobState::Cancelled),
    ).await
}
