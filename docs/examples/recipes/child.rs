//! A child workflow.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, QueueDef};

const SHIPMENTS: QueueDef<u64> = QueueDef::new("shipments");

async fn fulfil(mut run: Attempt<App>, order: u64) -> Result<(), Failure> {
    let App { store, api } = run.state.clone();
    let shipments = store.queue_of(SHIPMENTS);

    match run.call::<String>("ship", shipments.job(&order), 3 * DAY).await? {
        Ok(tracking_number) => Ok(run.output(&tracking_number)?),
        Err(error) => {
            let path = format!("/support/{order}");
            run.step("alert", async || api.post(&path, &run.step_key("alert")).await).await?;
            Err(Failure::permanent(error))
        }
    }
}

/// The handler for `SHIPMENTS`.
async fn ship(run: Attempt<App>, order: u64) -> Result<(), Failure> {
    let path = format!("/labels/{order}");
    let buy_label = async || run.state.api.post(&path, &run.step_key("label")).await;
    let tracking_number = run.step("label", buy_label).await?;
    Ok(run.output(&tracking_number)?)
}

// Tests

#[tokio::test]
async fn the_parent_gets_the_childs_output_or_error() -> Result<(), Finding> {
    for (explorer, failures, state, output, expected) in [
        (all_faults(), 0, JobState::Done, Some("reply to /labels/7"), [1, 0]),
        (restarts(), u32::MAX, JobState::Dead, None, [0, 1]),
    ] {
        explore(
            explorer,
            async |app| {
                app.api.fail("/labels/7", failures);
                workflows(app).job(&7_u64).send().await?;
                Ok(())
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), fulfil)
                .handle(app.store.queue_of(SHIPMENTS).slots(1), ship),
            |api, job| {
                if api.was_unhappy(&job) {
                    let ending = (job.state, api.counts(["/labels/7", "/support/7"]));
                    assert!(matches!(ending, (JobState::Dead, [0 | 1, 1]) | (JobState::Cancelled, [0 | 1, 0])));
                    return;
                }
                assert_eq!(job.state, state);
                assert_eq!(job.output_as::<String>().expect("a string").as_deref(), output);
                assert_eq!(api.counts(["/labels/7", "/support/7"]), expected);
            },
        ).await?;
    }
    Ok(())
}
