//! Steps for each item of a collection.

use alkstore::testing::Finding;
use alkstore::{DAY, JobState};

use super::support::*;

// Recipe

use std::collections::BTreeSet;

use alkstore::worker::{Attempt, Failure, StepRetry};

async fn pay_sellers(run: Attempt<App>, sellers: BTreeSet<u64>) -> Result<(), Failure> {
    for chunk in Vec::from_iter(sellers).chunks(8) {
        run.all_of(8, chunk.iter().map(async |seller| {
            let name = format!("pay {seller}");
            let pay = async || run.state.api.post(&format!("/pay/{seller}"), &run.step_key(&name)).await;
            run.try_step(&name, StepRetry::attempts(5), pay).await?
        })).await?;
    }
    Ok(())
}

/// Moves a deployed handler to `pay_sellers`, whose steps have other names and keys. Take `is_on` from a new field
/// of the payload, because an older workflow may have made a call that it hasn't stored.
async fn pay_during_rename(run: Attempt<App>, sellers: Vec<u64>, is_on: bool) -> Result<(), Failure> {
    let (mut has_new_name, mut has_old_name) = (false, false);
    for (index, seller) in sellers.iter().enumerate() {
        has_new_name |= run.will_replay(&format!("pay {seller}")).await?;
        has_old_name |= run.will_replay(&format!("payout {index}")).await?;
    }
    if has_new_name || is_on && !has_old_name {
        pay_sellers(run, BTreeSet::from_iter(sellers)).await
    } else {
        old_loop(run, sellers).await
    }
}

// Tests

/// Don't copy this: its names are only right while the list keeps its order.
async fn old_loop(run: Attempt<App>, sellers: Vec<u64>) -> Result<(), Failure> {
    for (index, seller) in sellers.iter().enumerate() {
        let name = format!("payout {index}");
        run.step(&name, async || run.state.api.post(&format!("/pay/{seller}"), &run.step_key(&name)).await).await?;
    }
    Ok(())
}

fn payouts(api: &Api) -> Vec<usize> {
    (0..10).flat_map(|seller| api.counts([&format!("/pay/{seller}")])).collect()
}

#[tokio::test]
async fn replays_pay_each_seller_once() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            app.api.fail("/pay/1", 1);
            workflows(app).job(&[2, 0, 1]).send().await?;
            Ok(())
        },
        |app| worker(app).handle(workflows(app).slots(1), pay_sellers),
        |api, job| assert_eq!((job.state, &payouts(api)[..3]), (JobState::Done, &[1; 3][..])),
    ).await
}

#[tokio::test]
async fn a_failing_call_holds_up_the_later_chunks() -> Result<(), Failure> {
    for (failures, state, paid) in [(2, JobState::Done, 10), (u32::MAX, JobState::Dead, 7)] {
        let (app, clock) = open().await?;
        let worker = worker(&app).handle(workflows(&app).slots(1), pay_sellers);
        app.api.fail("/pay/0", failures);
        workflows(&app).job(&Vec::from_iter(0..10)).send().await?;
        worker.drain_now().await?;
        assert_eq!(payouts(&app.api), [0, 1, 1, 1, 1, 1, 1, 1, 0, 0]);
        worker.drain_for(&clock, DAY).await?;
        assert_eq!((state_of(&app, FIRST).await?, payouts(&app.api).iter().sum()), (state, paid));
    }
    Ok(())
}

#[tokio::test]
async fn an_interrupted_loop_keeps_its_names() -> Result<(), Failure> {
    for starts_on in [false, true] {
        let (app, clock) = open().await?;
        let release = |is_on| worker(&app).handle(workflows(&app).slots(1), async move |run, sellers| {
            pay_during_rename(run, sellers, is_on).await
        });
        app.api.fail("/pay/5", 1);
        workflows(&app).job(&Vec::from_iter((0..10).rev())).send().await?;
        release(starts_on).drain_now().await?;
        assert_eq!(state_of(&app, FIRST).await?, JobState::Pending);
        release(!starts_on).drain_for(&clock, DAY).await?;
        assert_eq!((state_of(&app, FIRST).await?, payouts(&app.api)), (JobState::Done, vec![1; 10]));
    }
    Ok(())
}
