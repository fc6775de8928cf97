//! Handlers that differ between replays: the explorer finds them, and the guide's advice fixes them.

use std::collections::{BTreeSet, HashSet};
use std::time::SystemTime;

use alkstore::testing::{Clock, Effects, Explorer, Finding};
use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, JobError, JobState, MINUTE, QueueDef, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};

use super::support::*;

const PAYOUTS: QueueDef<SystemTime> = QueueDef::new("payouts").max_attempts(3);

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    HashOrder,
    HashOrderWithIndexes,
    Time,
}

async fn pay(run: Attempt<(Store<Sqlite>, Effects)>, sent_at: SystemTime, count: u8, mistake: Option<Mistake>) -> Result<(), Failure> {
    let (store, effects) = &run.state;
    let sellers = match mistake {
        None | Some(Mistake::Time) => Vec::from_iter(0..count),
        _ => Vec::from_iter(HashSet::<u8>::from_iter(0..count)),
    };
    for (index, seller) in sellers.iter().enumerate() {
        let name = match mistake {
            Some(Mistake::HashOrderWithIndexes) => format!("pay {index}"),
            Some(Mistake::Time) if store.now().await? > sent_at + MINUTE => format!("pay {seller} late"),
            _ => format!("pay {seller}"),
        };
        run.step(&name, async || Ok(effects.record(&format!("seller {seller}"), &run.step_key(&name)).await?)).await?;
    }
    Ok(())
}

async fn explore_payouts(explorer: Explorer, count: u8, mistake: Option<Mistake>) -> Result<(), Finding> {
    explorer.explore(
        async |clock: Clock, effects: Effects| {
            let store = Store::new(SqliteOptions::new().clock(&clock).open(":memory:").await?);
            store.queue_of(PAYOUTS).job(&store.now().await?).send().await?;
            Ok((store, effects))
        },
        |store, effects| Ok(store.worker("test", (store.clone(), effects.clone()))
            .handle(store.queue_of(PAYOUTS).slots(1), async move |run, sent_at| pay(run, sent_at, count, mistake).await)),
        async |store, effects| {
            let is_paid_once = (0..count).all(|seller| effects.count(&format!("seller {seller}")) == 1);
            let dead = store.queue_of(PAYOUTS).jobs(JobState::Dead, None, 1).await?.jobs;
            if is_paid_once && dead.is_empty() { Ok(()) } else { Err("wrong payouts".into()) }
        },
    ).await.map(drop)
}

#[tokio::test]
async fn the_explorer_finds_steps_that_depend_on_hash_order_or_the_time() -> Result<(), Finding> {
    // With 20 sellers, the right payouts by chance are too rare to matter.
    for (count, mistake) in [(20, Mistake::HashOrder), (20, Mistake::HashOrderWithIndexes), (1, Mistake::Time)] {
        let finding = explore_payouts(Explorer::new(), count, Some(mistake)).await.expect_err("a finding");
        let is_found = finding.error == "wrong payouts" || finding.error.contains(JobError::REFUSED_CHANGE);
        assert!(is_found, "{finding}");
    }
    explore_payouts(restarts(), 20, None).await
}

#[derive(Clone, Copy, PartialEq)]
enum Refund {
    Unstable,
    Stable,
    Guarded,
}

async fn order(mut run: Attempt<App>, refund: Refund) -> Result<(), Failure> {
    let app = run.state.clone();
    let now = async || Ok(app.store.now().await?);
    let time = if refund == Refund::Stable { run.step("time", now).await? } else { now().await? };
    if refund != Refund::Guarded || !run.will_replay("refund").await? {
        run.add_compensation("refund", queue(&app, "refunds").job(&(time, BTreeSet::from_iter(0..20)))).await?;
    }
    run.step("charge", async || app.api.post("/charge", &run.id.to_string()).await).await?;
    run.sleep("until the release", DAY).await?;
    run.point_of_no_return("ship", async || Ok(())).await
}

#[tokio::test]
async fn a_compensation_needs_a_stable_payload_or_a_guard() -> Result<(), Failure> {
    let (app, clock) = open().await?;
    let orders = workflows::<()>(&app);
    let release = |refund| worker(&app).handle(orders.slots(1), async move |run, ()| order(run, refund).await);

    let stable = orders.job(&()).send().await?;
    release(Refund::Stable).drain_for(&clock, 2 * DAY).await?;
    assert_eq!(state_of(&app, stable).await?, JobState::Done);

    let unstable = orders.job(&()).send().await?;
    release(Refund::Unstable).drain_for(&clock, 2 * DAY).await?;
    assert_eq!(state_of(&app, unstable).await?, JobState::Pending);
    release(Refund::Guarded).drain_for(&clock, MINUTE).await?;
    assert_eq!((state_of(&app, unstable).await?, app.api.counts(["/charge"])), (JobState::Done, [2]));
    Ok(())
}
