//! An approval with reminders.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, SignalName};

const APPROVED: SignalName<bool> = SignalName::new("approved");

async fn review_expense(
    mut run: Attempt<App>,
    expense: u64,
) -> Result<(), Failure> {
    let api = run.state.api.clone(); // Waits borrow `run` mutably.
    let mut action = "escalate";

    for day in 1..=3 {
        let name = format!("ask {day}");
        let path = format!("/expenses/{expense}/ask");
        run.step(&name, async || api.post(&path, &run.step_key(&name)).await)
            .await?;

        if let Some(is_approved) = run.receive(APPROVED, DAY).await? {
            action = if is_approved { "pay" } else { "reject" };
            break;
        }
    }
    let path = format!("/expenses/{expense}/{action}");
    run.step(action, async || {
        api.post(&path, &run.step_key(action)).await
    })
    .await?;
    Ok(())
}

// Tests

#[tokio::test]
async fn reminders_end_with_a_decision_or_an_escalation() -> Result<(), Finding> {
    for (explorer, answer_after, expected) in [
        (all_faults(), DAY + DAY / 2, [2, 1, 0]),
        (restarts(), 5 * DAY, [3, 0, 1]),
    ] {
        explore(
            explorer,
            async |app| {
                workflows(app).job(&7_u64).send().await?;
                user_acts_after(app, answer_after).await
            },
            |app| worker(app)
                .handle(workflows(app).slots(1), review_expense)
                .handle_tx(user(app).slots(1), async |tx, attempt, ()| {
                    let expense = workflows::<()>(&attempt.state).workflow(FIRST);
                    expense.signal_tx(tx, APPROVED, &true).await?;
                    Ok(())
                }),
            |api, job| {
                let paths = ["/expenses/7/ask", "/expenses/7/pay", "/expenses/7/escalate"];
                if api.was_unhappy(&job) {
                    let ending = (job.state, api.counts(paths));
                    assert!(matches!(ending, (JobState::Dead, [0..=2, 0 | 1, 0]) | (JobState::Cancelled, [0..=2, 0, 0])));
                    return;
                }
                assert_eq!(job.state, JobState::Done);
                assert_eq!(api.counts(paths), expected);
            },
        ).await?;
    }
    Ok(())
}
