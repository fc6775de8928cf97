//! Changing a handler while its workflows are running.

use alkstore::testing::Finding;

use super::support::*;

// Recipe

use alkstore::worker::{Attempt, Failure};
use alkstore::{DAY, JobState, QueueDef};

/// Inserts "coupon", removes "survey" and renames "trial".
async fn onboard(mut run: Attempt<App>, user: u64) -> Result<(), Failure> {
    if run.is_new("coupon").await? {
        post(&run, "coupon", user).await?;
    }
    if run.will_replay("survey").await? {
        post(&run, "survey", user).await?;
    }
    post(&run, "welcome", user).await?;

    let is_old = run.will_replay("trial").await?;
    run.sleep(if is_old { "trial" } else { "free period" }, 14 * DAY).await?;
    post(&run, "offer", user).await
}

async fn post(run: &Attempt<App>, name: &str, user: u64) -> Result<(), Failure> {
    run.step(name, async || run.state.api.post(&format!("/{name}/{user}"), &run.step_key(name)).await).await?;
    Ok(())
}

/// Lists the live and dead workflows whose step names match. For a removed step, pass
/// `|names| names.contains(&"check")`.
async fn find_workflows<T>(app: &App, queue: QueueDef<T>, is_old: fn(&[&str]) -> bool) -> Result<Vec<i64>, Failure> {
    let queue = app.store.queue_of(queue);
    let mut ids = Vec::new();
    for state in [JobState::Processing, JobState::Waiting, JobState::Pending, JobState::Dead] {
        let mut after = None;
        loop {
            let page = queue.jobs(state, after, 100).await?;
            for job in &page.jobs {
                let steps = app.store.steps(job).await?;
                if is_old(&Vec::from_iter(steps.iter().map(|step| step.name.as_str()))) {
                    ids.push(job.id);
                }
            }
            after = page.next;
            if after.is_none() { break; }
        }
    }
    Ok(ids)
}

// Tests

const SIGNUPS: QueueDef<u64> = QueueDef::new("workflows");

async fn old_code(mut run: Attempt<App>, _: u64) -> Result<(), Failure> {
    run.step("survey", async || run.state.api.get("/survey/7").await).await?;
    // The key differs from the new code's, so a repeated step would be counted.
    run.step("welcome", async || run.state.api.post("/welcome/7", "old").await).await?;
    run.sleep("trial", 14 * DAY).await
}

#[tokio::test]
async fn old_and_new_workflows_finish_on_the_new_code() -> Result<(), Finding> {
    for (explorer, is_old, expected) in [
        (all_faults(), true, [0, 0, 1, 1]),
        (restarts(), false, [1, 0, 1, 1]),
    ] {
        explore(
            explorer,
            async |app| {
                workflows(app).job(&7).send().await?;
                if is_old {
                    let old = worker(app).handle(workflows(app).slots(1), old_code);
                    assert_eq!(old.drain_now().await?.snoozed, 1);
                }
                Ok(())
            },
            |app| worker(app).handle(workflows(app).slots(1), onboard),
            |api, job| {
                let counts = api.counts(["/coupon/7", "/survey/7", "/welcome/7", "/offer/7"]);
                if api.was_unhappy(&job) {
                    assert!(std::iter::zip(counts, expected).all(|(count, most)| count <= most));
                    return;
                }
                assert_eq!((job.state, counts), (JobState::Done, expected));
            },
        ).await?;
    }
    Ok(())
}

#[tokio::test]
async fn workflows_outlast_a_reverted_deploy() -> Result<(), Failure> {
    let (app, clock) = open().await?;
    let signups = workflows::<u64>(&app);
    let original = worker(&app).handle(signups.slots(1), old_code);
    let guarded = worker(&app).handle(signups.slots(1), onboard);

    let new = signups.job(&8).send().await?;
    guarded.drain_now().await?;
    original.drain_for(&clock, 15 * DAY).await?;
    assert_eq!(state_of(&app, new).await?, JobState::Pending);
    let old = signups.job(&7).send().await?;
    original.drain_now().await?;
    assert_eq!(find_workflows(&app, SIGNUPS, |names| names.contains(&"survey")).await?, [old]);
    assert_eq!(find_workflows(&app, SIGNUPS, |names| names.contains(&"coupon")).await?, [new]);

    guarded.drain_for(&clock, 15 * DAY).await?;
    assert_eq!(app.api.counts(["/welcome/7", "/offer/7", "/offer/8", "/survey/8"]), [1, 1, 1, 0]);
    assert!(find_workflows(&app, SIGNUPS, |_| true).await?.is_empty());
    Ok(())
}
