//! A shopping cart that is driven by signals.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, Engine, OnConflict, SignalName, SignalOutcome, TypedQueue};

#[derive(serde::Serialize, serde::Deserialize)]
enum Action {
    Add(String),
    Remove(String),
    CheckOut,
}

const ACTION: SignalName<Action> = SignalName::new("action");

async fn cart(mut run: Attempt<App>, mut items: Vec<String>) -> Result<(), Failure> {
    match run.receive(ACTION, 7 * DAY).await? {
        Some(Action::Add(item)) => items.push(item),
        Some(Action::Remove(item)) => items.retain(|other| *other != item),
        Some(Action::CheckOut) => {
            let path = format!("/orders?items={}", items.join(","));
            let key = run.step_key("order");
            run.step("order", async || run.state.api.post(&path, &key).await).await?;
            return Ok(());
        }
        None => return Ok(()), // The cart was abandoned.
    }
    run.continue_with(&items).await
}

/// Your endpoint. Starts a cart unless the customer has one.
async fn update_cart(
    carts: &TypedQueue<impl Engine, Vec<String>>,
    customer: &str,
    action: Action,
) -> alkstore::Result<SignalOutcome> {
    carts.job(&Vec::new()).unique(customer, OnConflict::Keep).send().await?;
    carts.workflow_by_key(customer).signal(ACTION, &action).await
}

// Tests

#[tokio::test]
async fn each_action_is_applied_once_and_in_order() -> Result<(), Finding> {
    for (explorer, changes_mind) in [(all_faults(), false), (restarts(), true)] {
        explore(
            explorer,
            async |app| {
                let mut actions = vec![Action::Add("jam".into())];
                if changes_mind {
                    actions.extend([Action::Add("tea".into()), Action::Remove("tea".into())]);
                }
                actions.push(Action::CheckOut);
                for action in actions {
                    let outcome = update_cart(&workflows(app), "ada", action).await?;
                    assert_eq!(outcome, SignalOutcome::Live);
                }
                Ok(())
            },
            |app| worker(app).handle(workflows(app).slots(1), cart),
            |api, job| {
                assert_eq!(job.state, JobState::Done);
                assert_eq!(job.payload, br#"["jam"]"#);
                assert_eq!(api.counts(["/orders?items=jam"]), [1]);
            },
        ).await?;
    }
    Ok(())
}
