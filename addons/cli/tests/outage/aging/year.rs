//! A year in which a service deploys twice a day, and renames a queue every month.
//!
//! To keep this fast, only every third month uses every feature. A deploy is a new worker that drains
//! the main queue, and so sweeps it without a running worker's initial delay.

use alkstore::testing::Clock;
use alkstore::{HOUR, JobState, OnConflict, Policy, StopToken};
use rstest::rstest;

use super::app::{App, Kind, RETENTION, job, key};
use super::tables::{Backend, Database, Tables};
use crate::Result;

const DEPLOYS_PER_MONTH: usize = 61;
/// How often a deploy gets a new job. This leaves the queue with history and keys when it is renamed.
const DEPLOYS_PER_JOB: usize = 10;

/// The rows by which a table may grow each month. `docs/guide/deleting.md` lists them.
fn monthly_allowance(table: &str) -> usize {
    match table {
        // SQLite: two each for the queue and its notices. They expire by real time, not by the test clock.
        "topics" => 4,
        // Postgres: the ids of three signals a quarter. One workflow in 64 empties this table, and the year has fewer.
        "early_signals" => 1,
        // Postgres: one for each of the two queues, if its last claim saw an old snapshot.
        "bookmarks" => 2,
        _ => 0,
    }
}

#[rstest]
#[case::sqlite(Backend::Sqlite)]
#[case::postgres(Backend::Postgres)]
#[tokio::test]
async fn no_table_grows_after_three_months(#[case] backend: Backend) -> Result {
    let clock = Clock::stopped();
    let (database, store) = Database::open(backend, &clock).await?;
    let mut baseline = Tables::new();
    let mut previous: Option<App> = None;
    for month in 1..=12 {
        let app = App::new(&store, &format!("orders-{month}")).await?;
        Box::pin(run_month(&app, &clock, month)).await?;
        Box::pin(retire_orders(&app)).await?;
        // The keys that last month's queue had reserved have now run out.
        if let Some(previous) = previous.replace(app) {
            previous.orders.sweep_expired().await?;
        }
        if month == 3 {
            baseline = database.tables().await?;
        }
    }
    assert!(!baseline["done_jobs"].is_empty());
    let mut grown = database.tables().await?;
    grown.retain(|table, rows| {
        // SQLite adds one row after its first slow transaction, which can come in any month.
        let once = usize::from(table == "meta");
        rows.len() > baseline[table].len() + once + (12 - 3) * monthly_allowance(table)
    });
    assert!(grown.is_empty(), "{grown:#?}");
    store.close().await;
    Ok(())
}

async fn run_month(app: &App, clock: &Clock, month: u32) -> Result {
    let tenant = format!("tenant-{month}");
    let uses_every_feature = month.is_multiple_of(3);
    if uses_every_feature {
        Box::pin(app.serve(&tenant)).await?;
        app.add_unclaimed_work(&tenant).await?;
    }
    for deploy in 1..=DEPLOYS_PER_MONTH {
        clock.advance(12 * HOUR);
        if deploy % DEPLOYS_PER_JOB == 0 {
            let task = (Kind::Completes, format!("{tenant}-{deploy}"));
            job(&app.orders, &task)
                .unique(&key(&task), OnConflict::Keep)
                .unique_for(RETENTION)
                .send()
                .await?;
        }
        app.orders_worker().drain_now().await?;
    }
    if uses_every_feature {
        app.store.unschedule(&tenant).await?;
        // Retention leaves dead compensations and the jobs that block a key to an operator.
        for queue in [&app.undo, &app.keyed] {
            for job in queue.purge_dead(|_| true, u64::MAX).await?.spared {
                queue.purge(job.id).await?;
            }
        }
        app.worker(false).run_until_idle(StopToken::new()).await?;
    }
    Ok(())
}

/// The steps for a renamed queue's old name, from `docs/guide/renaming.md`.
async fn retire_orders(app: &App) -> Result {
    app.orders.delete_death_notices().await?;
    for queue in [&*app.orders, &*app.notices] {
        for state in [JobState::Waiting, JobState::Pending, JobState::Processing] {
            assert_eq!(queue.jobs(state, None, 1).await?.jobs, []);
        }
        queue.set_policy(Policy::default()).await?;
        for job in queue.purge_dead(|_| true, u64::MAX).await?.spared {
            queue.purge(job.id).await?;
        }
        queue.purge_history(|_| true, u64::MAX).await?;
        queue.sweep_expired().await?;
    }
    Ok(())
}
