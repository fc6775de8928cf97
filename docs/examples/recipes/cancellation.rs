//! Cancellation with clean-up.

use alkstore::testing::Finding;
use alkstore::{JobState, SagaState};

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, QueueDef};

const REFUNDS: QueueDef<(u64, String)> = QueueDef::new("refunds").retry_for(DAY.saturating_mul(2));

async fn preorder(mut run: Attempt<App>, order: u64) -> Result<(), Failure> {
    let App { store, api } = run.state.clone();
    let refunds = store.queue_of(REFUNDS);

    let key = run.step_key("charge");
    run.add_compensation("refund", refunds.job(&(order, key.clone()))).await?;
    run.step("charge", async || api.post(&format!("/charge/{order}"), &key).await).await?;

    run.sleep("until the release", 14 * DAY).await?;

    let path = format!("/ship/{order}");
    run.point_of_no_return("ship", async || api.post(&path, &run.step_key("ship")).await).await?;
    Ok(())
}

/// The handler for `REFUNDS`.
async fn refund(attempt: Attempt<App>, (order, key): (u64, String)) -> Result<(), Failure> {
    attempt.state.api.undo(&format!("/charge/{order}"), &key).await
}

// Tests

#[tokio::test]
async fn a_preorder_is_either_refunded_or_shipped() -> Result<(), Finding> {
    for (cancel_after, state, expected) in [
        (DAY, JobState::Cancelled, [1, 1, 0]),
        (90 * DAY, JobState::Done, [1, 0, 1]),
    ] {
        explore(
            all_faults(),
            async |app| {
                workflows(app).job(&7_u64).send().await?;
                user_acts_after(app, cancel_after).await
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), preorder)
                .handle(app.store.queue_of(REFUNDS).slots(1), refund)
                .handle_tx(user(app).slots(1), user_cancels),
            |api, job| {
                let counts = api.counts(["/charge/7", "undo /charge/7", "/ship/7"]);
                if !api.was_unhappy(&job) {
                    assert_eq!((job.state, counts), (state, expected));
                    return;
                }
                match (job.state, job.saga_state(), counts) {
                    (JobState::Cancelled, _, [0 | 1, _, 0]) => assert!(api.was_compensated("/charge/7")),
                    (JobState::Dead, Some(SagaState::Owing), [0 | 1, 0, 0]) => assert!(api.kept_failing("/charge/7")),
                    (JobState::Dead, Some(SagaState::InDoubt), [1, 0, 0 | 1]) => assert!(api.kept_failing("/ship/7")),
                    ending => panic!("the order ended as {ending:?}"),
                }
            },
        ).await?;
    }
    Ok(())
}
