//! The crash explorer finds mistakes that people make, and passes their corrections.

mod sagas;

use alkstore::testing::{Clock, Effects, Explored, Explorer, Finding};
use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{HOUR, JobError, QueueOpts, Store, Tx, TypedQueue};
use alkstore_sqlite::{Sqlite, SqliteOptions, sqlx};
use rstest::rstest;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mistake {
    EffectOutsideOfAStep,
    ChargeWithoutAKey,
    KeyFromTheAttempt,
    WriteBesideTheTransaction,
    NameFromTheClock,
    ReadOutsideOfAStep,
    ResultInAVariable,
    TimeoutTakenForARefusal,
    CheckBeforeTheCall,
    ConsumerWithoutATransaction,
}

#[derive(Clone)]
struct Shop {
    store: Store<Sqlite>,
    effects: Effects,
    mistake: Mistake,
    is_corrected: bool,
}

fn orders(store: &Store<Sqlite>) -> alkstore::Result<TypedQueue<Sqlite, i64>> {
    Ok(store.queue("orders", QueueOpts::default())?.typed())
}

/// Books an amount, and returns the sum of all.
async fn book(tx: &mut Tx<Sqlite>, cents: i64) -> Result<i64, Failure> {
    let add = sqlx::query_scalar("UPDATE books SET cents = cents + ? RETURNING cents");
    Ok(add.bind(cents).fetch_one(tx.connection()).await?)
}

async fn balance(store: &Store<Sqlite>) -> Result<i64, Failure> {
    let mut tx = store.begin_tx().await?;
    let cents = book(&mut tx, 0).await;
    tx.rollback().await?;
    cents
}

/// Each way must charge once and book 250 cents, unless it has no part in that.
async fn checkout(mut run: Attempt<Shop>, cents: i64) -> Result<(), Failure> {
    let Shop {
        store,
        effects,
        mistake,
        is_corrected,
    } = run.state.clone();
    let key = run.step_key("charge");
    let charge = async || Ok(effects.record("charge", &key).await?);
    let charge_without_key = async || Ok(effects.record_without_key("charge").await?);
    match (mistake, is_corrected) {
        (Mistake::EffectOutsideOfAStep, false) => {
            charge_without_key().await?;
            run.sleep("pause", HOUR).await?;
        }
        (Mistake::EffectOutsideOfAStep, true) => {
            run.step("charge", charge).await?;
            run.sleep("pause", HOUR).await?;
        }
        (Mistake::ChargeWithoutAKey, false) => run.step("charge", charge_without_key).await?,
        (Mistake::KeyFromTheAttempt, false) => {
            let key = format!("{}-{}", run.id, run.attempts);
            run.step("charge", async || {
                Ok(effects.record("charge", &key).await?)
            })
            .await?;
        }
        (Mistake::CheckBeforeTheCall, false) => {
            let unless_charged = async || match effects.count("charge") {
                0 => charge_without_key().await,
                _ => Ok(()),
            };
            run.step("charge", unless_charged).await?;
        }
        (
            Mistake::ChargeWithoutAKey | Mistake::KeyFromTheAttempt | Mistake::CheckBeforeTheCall,
            true,
        ) => {
            run.step("charge", charge).await?;
        }
        (Mistake::WriteBesideTheTransaction, false) => {
            run.step("book", async || {
                store.with_tx(async |tx| book(tx, cents).await).await
            })
            .await?;
        }
        (Mistake::NameFromTheClock, false) => {
            let name = format!("book at {:?}", std::time::SystemTime::now());
            run.step_tx(&name, async |tx| book(tx, cents).await).await?;
        }
        (Mistake::WriteBesideTheTransaction | Mistake::NameFromTheClock, true) => {
            run.step_tx("book", async |tx| book(tx, cents).await)
                .await?;
        }
        (Mistake::ReadOutsideOfAStep, _) => {
            let before = match is_corrected {
                false => balance(&store).await?,
                true => run.step("read", async || balance(&store).await).await?,
            };
            run.step_tx("deposit", async |tx| book(tx, 50).await)
                .await?;
            run.step_tx("rest", async |tx| book(tx, cents - 50 - before).await)
                .await?;
        }
        (Mistake::ResultInAVariable, _) => {
            let mut is_booked = false;
            let booking = async |tx: &mut _| {
                is_booked = book(tx, cents).await? == cents;
                Ok(is_booked)
            };
            let remembered = run.step_tx("book", booking).await?;
            if if is_corrected { remembered } else { is_booked } {
                run.step("charge", charge).await?;
            }
        }
        (Mistake::TimeoutTakenForARefusal, _) => match run.step("charge", charge).await {
            Ok(_) => {
                _ = run
                    .step_tx("book", async |tx| book(tx, cents).await)
                    .await?
            }
            Err(failure) if is_corrected => return Err(failure),
            Err(_) => {}
        },
        (Mistake::ConsumerWithoutATransaction, _) => {}
    }
    Ok(())
}

fn worker(store: &Store<Sqlite>, shop: &Shop) -> Result<Worker<Sqlite, Shop>, Failure> {
    let state = Shop {
        store: store.clone(),
        ..shop.clone()
    };
    let (worker, totals) = (
        store.worker("shop", state),
        store.stream("sales")?.typed::<i64>().consumer("totals"),
    );
    Ok(match (shop.mistake, shop.is_corrected) {
        (Mistake::ConsumerWithoutATransaction, false) => {
            worker.handle(totals, async |event, cents| {
                event
                    .state
                    .store
                    .with_tx(async |tx| book(tx, cents).await)
                    .await
                    .map(drop)
            })
        }
        (Mistake::ConsumerWithoutATransaction, true) => {
            worker.handle_tx(totals, async |tx, _, cents| book(tx, cents).await.map(drop))
        }
        _ => worker.handle(orders(store)?.slots(8), checkout),
    })
}

async fn explore(
    explorer: Explorer,
    mistake: Mistake,
    is_corrected: bool,
    expected: (usize, i64),
) -> Result<Explored, Finding> {
    let set_up = async |clock: Clock, effects| {
        let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
        let mut tx = store.begin_tx().await?;
        sqlx::query("CREATE TABLE books AS SELECT 0 AS cents")
            .execute(tx.connection())
            .await?;
        orders(&store)?.job(&250).send_tx(&mut tx).await?;
        store
            .stream("sales")?
            .typed()
            .event(&250)
            .send_tx(&mut tx)
            .await?;
        tx.commit().await?;
        Ok((
            store.clone(),
            Shop {
                store,
                effects,
                mistake,
                is_corrected,
            },
        ))
    };
    let check = async |store: &_, shop: &Shop| {
        assert_eq!(
            (shop.effects.count("charge"), balance(store).await?),
            expected,
            "charges and cents"
        );
        Ok(())
    };
    explorer.explore(set_up, worker, check).await
}

#[rstest]
#[case(Mistake::EffectOutsideOfAStep, (1, 0), "no crash")]
#[case(Mistake::ChargeWithoutAKey, (1, 0), r#"death after the effect "charge" in step "charge" of job 1 in "orders""#)]
#[case(Mistake::KeyFromTheAttempt, (1, 0), r#"death after the effect "charge" in step "charge" of job 1 in "orders""#)]
#[case(Mistake::CheckBeforeTheCall, (1, 0), r#"a pause before the effect "charge" in step "charge" of job 1 in "orders""#)]
#[case(Mistake::WriteBesideTheTransaction, (0, 250), r#"a pause before the transaction in step "book" of job 1 in "orders""#)]
#[case(Mistake::ReadOutsideOfAStep, (0, 250), r#"death after the commit in step "deposit" of job 1 in "orders""#)]
#[case(Mistake::ResultInAVariable, (1, 250), r#"death after the commit in step "book" of job 1 in "orders""#)]
#[case(Mistake::TimeoutTakenForARefusal, (1, 250), r#"a lost answer to the effect "charge" in step "charge" of job 1 in "orders""#)]
#[case(Mistake::ConsumerWithoutATransaction, (0, 250), r#"a pause before the transaction of event 1 in "sales""#)]
#[tokio::test]
async fn a_mistake_is_found_and_its_correction_passes(
    #[case] mistake: Mistake,
    #[case] expected: (usize, i64),
    #[case] trial: &str,
) {
    let found = explore(Explorer::new(), mistake, false, expected)
        .await
        .expect_err("a finding");
    assert_eq!(found.trial, trial, "{found}");
    assert!(found.error.contains("charges and cents"), "{found}");
    let alone = explore(Explorer::new().only(trial), mistake, false, expected).await;
    assert_eq!(alone.map_err(without_keys), Err(without_keys(found)));
    let explored = explore(Explorer::new(), mistake, true, expected)
        .await
        .expect("no finding");
    assert!(explored.trials.len() >= 6, "{explored:?}");
}

#[tokio::test]
async fn a_name_from_the_clock_is_found_as_a_refusal() {
    let (mistake, expected) = (Mistake::NameFromTheClock, (0, 250));
    let trial = r#"death before the end of the attempt of job 1 in "orders""#;
    for explorer in [Explorer::new(), Explorer::new().only(trial)] {
        let found = explore(explorer, mistake, false, expected).await;
        let found = found.expect_err("a finding");
        assert_eq!(found.trial, trial, "{found}");
        assert!(found.error.contains(JobError::REFUSED_CHANGE), "{found}");
    }
    let explored = explore(Explorer::new(), mistake, true, expected).await;
    assert!(explored.expect("no finding").trials.len() >= 6);
}

/// Each trial has a new database, and so its own step keys.
fn without_keys(mut finding: alkstore::testing::Finding) -> alkstore::testing::Finding {
    for note in &mut finding.notes {
        note.truncate(note.find("the key ").unwrap_or(note.len()));
    }
    finding
}

#[tokio::test]
async fn a_trial_that_does_not_exist_is_no_success() {
    let explorer = Explorer::new().only("death after lunch");
    let found = explore(explorer, Mistake::ChargeWithoutAKey, true, (1, 0)).await;
    assert!(found.expect_err("a finding").error.contains("no trial"));
}

#[tokio::test]
async fn a_finding_tells_the_effects_and_the_work_that_is_left() {
    let explorer = Explorer::new().lasting(HOUR / 2);
    let found = explore(explorer, Mistake::EffectOutsideOfAStep, false, (0, 0)).await;
    let text = found.expect_err("a finding").to_string();
    for note in [
        r#"the effect "charge" happened without a key"#,
        r#"job 1 in "orders" is still pending"#,
        r#"workflow 1 is still waiting at the sleep "pause""#,
    ] {
        assert!(text.contains(note), "{text}");
    }
}

#[tokio::test]
async fn a_finding_does_not_say_that_a_dead_run_waits() {
    let explorer = Explorer::new();
    let explored = explorer.explore(
        async |clock: Clock, _| {
            let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
            orders(&store)?.job(&250).expires(HOUR).send().await?;
            Ok((store, ()))
        },
        |store, ()| {
            let worker = store.worker("shop", ());
            Ok(worker.handle(orders(store)?.slots(1), async |mut run, _| {
                run.sleep("pause", 2 * HOUR).await
            }))
        },
        async |_, ()| Err("the books differ".into()),
    );
    let text = explored.await.expect_err("a finding").to_string();
    assert!(
        text.contains("dead") && !text.contains("waiting at"),
        "{text}"
    );
}

/// The step has ended, so that the only attempt of its job is not used up.
#[tokio::test]
async fn a_lost_answer_to_the_commit_of_a_step_costs_no_attempt() {
    let trial = r#"a lost answer to the commit in step "book" of job 1 in "orders""#;
    let explored = Explorer::new().only(trial).explore(
        async |clock: Clock, effects: Effects| {
            let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
            orders(&store)?.job(&250).max_attempts(1).send().await?;
            Ok((store, effects))
        },
        |store, effects| {
            let worker = store.worker("shop", effects.clone());
            Ok(worker.handle(orders(store)?.slots(1), async |run, _| {
                run.step_tx("book", async |_: &mut Tx<Sqlite>| Ok(()))
                    .await?;
                Ok(run.state.record_without_key("end").await?)
            }))
        },
        async |_, effects| {
            assert_eq!(effects.count("end"), 1);
            Ok(())
        },
    );
    explored.await.expect("no finding");
}
