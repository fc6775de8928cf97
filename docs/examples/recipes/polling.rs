//! Polling another service.
//!
//! A branch's tries can't be `cancellable`, so `await_exports` polls a list of exports in rounds.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use std::collections::BTreeSet;

use alkstore::MINUTE;
use alkstore::worker::{Attempt, Failure, StepRetry};

async fn export(run: Attempt<App>, id: u64) -> Result<(), Failure> {
    let api = &run.state.api;
    let path = format!("/exports/{id}");
    run.step("start", async || {
        api.post(&path, &run.step_key("start")).await
    })
    .await?;

    let poll = async || {
        let link = api.find(&format!("{path}/link")).await?;
        link.ok_or(Failure::not_yet("the export is still running"))
    };
    let every_minute = StepRetry::attempts(60)
        .backoff(MINUTE)
        .backoff_max(MINUTE)
        .cancellable();
    let link = run
        .try_step("poll", every_minute, poll)
        .await?
        .map_err(Failure::permanent)?;
    Ok(run.output(&link)?)
}

async fn await_exports(mut run: Attempt<App>, (ids, rounds): (BTreeSet<u64>, u32)) -> Result<(), Failure> {
    let running = run.all_of(8, ids.iter().map(async |id| {
        let poll = async || run.state.api.find(&format!("/exports/{id}/link")).await;
        Ok(run.step(&format!("poll {id}"), poll).await?.is_none().then_some(*id))
    })).await?;
    let running = BTreeSet::from_iter(running.into_iter().flatten());

    if running.is_empty() {
        return Ok(());
    } else if rounds <= 1 {
        return Err(Failure::permanent("the exports are still running"));
    }
    run.sleep("next round", MINUTE).await?; // A cancellation ends the workflow here.
    run.continue_with(&(running, rounds - 1)).await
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
            |app| worker(app).handle(workflows(app).slots(1), export),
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
            .handle(workflows(app).slots(1), export)
            .handle_tx(user(app).slots(1), user_cancels),
        |_, job| assert_eq!(job.state, JobState::Cancelled),
    ).await
}

#[tokio::test]
async fn rounds_end_with_the_results_the_last_round_or_a_request() -> Result<(), Failure> {
    for (misses, expected) in [(4, JobState::Done), (5, JobState::Dead), (5, JobState::Cancelled)] {
        let (app, clock) = open().await?;
        let worker = worker(&app).handle(workflows(&app).slots(1), await_exports);
        app.api.withhold("/exports/7/link", misses);
        workflows(&app).job(&([6, 7], 5)).send().await?;
        worker.drain_for(&clock, 2 * MINUTE).await?;
        if expected == JobState::Cancelled {
            workflows::<()>(&app).workflow(FIRST).request_cancel().await?;
            worker.drain_now().await?;
        } else {
            worker.drain_for(&clock, 10 * MINUTE).await?;
        }
        assert_eq!(state_of(&app, FIRST).await?, expected);
    }
    Ok(())
}
