//! The crash explorer on sagas, with and without unhappy paths.

use alkstore::testing::{Clock, Effects, Explored, Explorer, Finding};
use alkstore::worker::{Attempt, Failure, StepRetry, Worker};
use alkstore::{HOUR, QueueOpts, SagaState, Store, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use rstest::rstest;

use super::{orders, without_keys};

const CHARGE_FAILS: &str =
    r#"a failure of every try of the effect "charge" in step "charge" of job 1 in "orders""#;
const CHARGE_IS_UNANSWERED: &str =
    r#"a lost answer to every try of the effect "charge" in step "charge" of job 1 in "orders""#;
const CANCELLED_BEFORE_THE_WAIT: &str =
    r#"a cancellation before the wait in step "wait" of job 1 in "orders""#;
const CANCELLED_WHILE_WAITING: &str =
    r#"a cancellation after the suspension in step "wait" of job 1 in "orders""#;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Scenario {
    Correct,
    /// Correct too, and rolls back without any fault.
    ShipmentIsRefused,
    MissingCompensation,
    LateCompensation,
    PanicInRefund,
    NoRefundHandler,
}

#[derive(Clone)]
struct Shop {
    refunds: TypedQueue<Sqlite, String>,
    effects: Effects,
    scenario: Scenario,
}

async fn order(mut run: Attempt<Shop>, _cents: i64) -> Result<(), Failure> {
    let Shop {
        refunds,
        effects,
        scenario,
    } = run.state.clone();
    let key = run.step_key("charge");
    if matches!(
        scenario,
        Scenario::Correct | Scenario::ShipmentIsRefused | Scenario::NoRefundHandler
    ) {
        run.add_compensation("refund", refunds.job(&key)).await?;
    }
    let charged = run
        .try_step("charge", StepRetry::attempts(3), async || {
            Ok(effects.record("charge", &key).await?)
        })
        .await?;
    if let Err(failure) = charged {
        if scenario == Scenario::PanicInRefund {
            run.step("refund", async || broken_refund()).await?;
        }
        return Err(Failure::permanent(failure));
    }
    if scenario == Scenario::LateCompensation {
        run.add_compensation("refund", refunds.job(&key)).await?;
    }
    // Every write adds trials, so only the scenarios that are cancelled wait.
    if matches!(
        scenario,
        Scenario::Correct | Scenario::MissingCompensation | Scenario::NoRefundHandler
    ) {
        run.sleep("wait", HOUR).await?;
    }
    run.point_of_no_return("ship", async || {
        if scenario == Scenario::ShipmentIsRefused {
            return Err(Failure::permanent("no such address"));
        }
        effects.record("ship", &key).await?;
        Ok(())
    })
    .await
}

fn broken_refund() -> Result<(), Failure> {
    panic!("the refund has a bug")
}

async fn refund(attempt: Attempt<Shop>, key: String) -> Result<(), Failure> {
    let effects = &attempt.state.effects;
    if effects.count("charge") > 0 {
        effects.record("refund", &key).await?;
    }
    Ok(())
}

fn worker(
    store: &Store<Sqlite>,
    (effects, scenario): &(Effects, Scenario),
) -> Result<Worker<Sqlite, Shop>, Failure> {
    let refunds = store
        .queue("refunds", QueueOpts::default())?
        .typed::<String>();
    let shop = Shop {
        refunds: refunds.clone(),
        effects: effects.clone(),
        scenario: *scenario,
    };
    let worker = store
        .worker("shop", shop)
        .handle(orders(store)?.slots(1), order);
    Ok(match scenario {
        Scenario::NoRefundHandler => worker,
        _ => worker.handle(refunds.slots(1), refund),
    })
}

/// Each charge must be shipped or refunded, unless an operator can see that the shipment is in doubt.
async fn check(store: &Store<Sqlite>, effects: &Effects) -> Result<(), Failure> {
    let job = orders(store)?.workflow(1).get().await?;
    let is_in_doubt = job.is_some_and(|job| job.saga_state() == Some(SagaState::InDoubt));
    match ["charge", "ship", "refund"].map(|name| effects.count(name)) {
        [0, 0, 0] | [1, 1, 0] | [1, 0, 1] => Ok(()),
        [1, 0, 0] if is_in_doubt => Ok(()),
        counts => Err(format!("charges, shipments and refunds: {counts:?}").into()),
    }
}

async fn explore(explorer: Explorer, scenario: Scenario) -> Result<Explored, Finding> {
    let explored = explorer.explore(
        async |clock: Clock, effects: Effects| {
            let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
            orders(&store)?.job(&250).send().await?;
            Ok((store, (effects, scenario)))
        },
        worker,
        async |store, (effects, _)| check(store, effects).await,
    );
    explored.await
}

fn assert_has_trials(explored: &Explored, expected: &[&str]) {
    for name in expected {
        assert!(
            explored.trials.iter().any(|trial| trial == name),
            "{name}: {explored:#?}"
        );
    }
}

#[tokio::test]
async fn a_correct_saga_passes() {
    let explored = explore(Explorer::new().with_unhappy_paths(), Scenario::Correct).await;
    assert_has_trials(
        &explored.expect("no finding"),
        &[
            r#"death after the save in step "refund" of job 1 in "orders""#,
            r#"death after the save in step "ship" of job 1 in "orders""#,
            r#"death after the save in step "ship" of job 1 in "orders", time 2"#,
            CHARGE_FAILS,
            CHARGE_IS_UNANSWERED,
            CANCELLED_BEFORE_THE_WAIT,
            CANCELLED_WHILE_WAITING,
        ],
    );
}

#[tokio::test]
async fn a_rollback_and_its_compensation_are_crash_points() {
    let explored = explore(Explorer::new(), Scenario::ShipmentIsRefused).await;
    assert_has_trials(
        &explored.expect("no finding"),
        &[
            r#"a pause before the transaction of the rollback of job 1 in "orders""#,
            r#"death before the commit of the rollback of job 1 in "orders""#,
            r#"death after the effect "refund" of job 2 in "refunds""#,
        ],
    );
}

#[rstest]
#[case::missing(Scenario::MissingCompensation)]
#[case::late(Scenario::LateCompensation)]
#[tokio::test]
async fn a_charge_without_a_compensation_is_found(#[case] scenario: Scenario) {
    let found = explore(Explorer::new().with_unhappy_paths(), scenario).await;
    let found = found.expect_err("a finding");
    assert_eq!(found.trial, CHARGE_IS_UNANSWERED, "{found}");
    assert!(found.error.contains("[1, 0, 0]"), "{found}");
    let alone = explore(Explorer::new().only(&found.trial), scenario).await;
    assert_eq!(alone.map_err(without_keys), Err(without_keys(found)));
}

#[rstest]
#[case::before(CANCELLED_BEFORE_THE_WAIT)]
#[case::during(CANCELLED_WHILE_WAITING)]
#[tokio::test]
async fn a_cancellation_that_keeps_the_money_is_found(#[case] trial: &str) {
    let found = explore(Explorer::new().only(trial), Scenario::MissingCompensation).await;
    let found = found.expect_err("a finding");
    assert_eq!(found.trial, trial, "{found}");
    assert!(found.error.contains("[1, 0, 0]"), "{found}");
}

#[tokio::test]
async fn a_panic_behind_three_tries_is_found_only_on_unhappy_paths() {
    let explored = explore(Explorer::new(), Scenario::PanicInRefund).await;
    explored.expect("no finding");
    let found = explore(
        Explorer::new().with_unhappy_paths(),
        Scenario::PanicInRefund,
    )
    .await;
    let found = found.expect_err("a finding");
    assert_eq!(found.trial, CHARGE_FAILS, "{found}");
    assert_eq!(found.error, "a panic: the refund has a bug");
}

#[tokio::test]
async fn a_finding_lists_the_compensations_that_did_not_run() {
    let explorer = Explorer::new().only(CHARGE_IS_UNANSWERED);
    let found = explore(explorer, Scenario::NoRefundHandler).await;
    let text = found.expect_err("a finding").to_string();
    for note in [
        "is still dead (it was rolled back)",
        "(it compensates workflow 1)",
    ] {
        assert!(text.contains(note), "{text}");
    }
}
