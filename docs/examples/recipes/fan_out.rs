//! A large fan-out, one page at a time.
//!
//! If you read each page from a database, do that in a step and keep the cursor in the payload.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, HOUR, QueueDef};

#[derive(serde::Serialize, serde::Deserialize)]
struct Campaign {
    customers: std::ops::Range<u64>,
    page_size: usize,
    sent: i64,
}

// Give up on a customer after an hour or two, so that the next page can start.
const MAIL: QueueDef<u64> = QueueDef::new("mail").retry_for(HOUR);

async fn send_campaign(
    mut run: Attempt<App>,
    mut campaign: Campaign,
) -> Result<(), Failure> {
    let store = run.state.store.clone();
    let mail = store.queue_of(MAIL);

    let page = Vec::from_iter(campaign.customers.by_ref().take(campaign.page_size));
    let children = run.join("send", mail.each(&page), DAY).await?;
    if !children.is_over() {
        // A workflow can't continue while it has live children.
        run.step("give up", async || {
            Ok(store.cancel_members(children.id).await?)
        })
        .await?;
    }
    campaign.sent += children.done;

    if campaign.customers.is_empty() {
        return Ok(run.output(&campaign.sent)?);
    }
    run.continue_with(&campaign).await
}

// Tests

#[tokio::test]
async fn each_page_is_sent_once_or_given_up() -> Result<(), Finding> {
    for (explorer, is_paused, sent, expected) in [
        (all_faults(), false, 3, [1, 1, 1]),
        (restarts(), true, 0, [0, 0, 0]),
    ] {
        explore(
            explorer,
            async |app| {
                if is_paused {
                    app.store.queue_of(MAIL).pause().await?;
                }
                let campaign = Campaign { customers: 0..3, page_size: 2, sent: 0 };
                workflows(app).job(&campaign).send().await?;
                Ok(())
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), send_campaign)
                .handle(app.store.queue_of(MAIL).slots(1), async |job, customer| {
                    // The key includes the job's id, so a duplicate child would be counted.
                    job.state.api.post(&format!("/mail/{customer}"), &job.step_key("mail")).await?;
                    Ok(())
                }),
            |api, job| {
                let paths = ["/mail/0", "/mail/1", "/mail/2"];
                let output = job.output_as::<usize>().expect("a number");
                if api.was_unhappy(&job) {
                    assert!(api.counts(paths).iter().all(|count| *count <= 1));
                    let confirmed = paths.into_iter().filter(|path| !api.kept_failing(path)).count();
                    assert!(job.state == JobState::Cancelled || output == Some(confirmed));
                    return;
                }
                assert_eq!((job.state, output), (JobState::Done, Some(sent)));
                assert_eq!(api.counts(paths), expected);
            },
        ).await?;
    }
    Ok(())
}
