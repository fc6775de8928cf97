//! Erases one of two tenants by the steps in `docs/guide/deleting.md`.

use std::time::{Duration, Instant};

use alkstore::testing::Clock;
use alkstore::{Job, JobState, SECOND, StopToken};
use rstest::rstest;

use super::app::{App, Kind, RATE_PERIOD, key, keys};
use super::tables::{Backend, Database, Tables};
use crate::Result;

const ERASED: &str = "erased-tenant";
const KEPT: &str = "kept-tenant";

/// Tables that must contain the marker before erasure, so that the test can't pass vacuously.
const MARKED: [&str; 15] = [
    "consumer_failures",
    "dead_jobs",
    "done_jobs",
    "ended_members",
    "events",
    "group_checks",
    "jobs",
    "locks",
    "next_runs",
    "rated_groups",
    "schedules",
    "signals",
    "steps",
    "suspensions",
    "unique_keys",
];
/// A sweep deletes any tenant's rows from these tables once its group is empty.
const GROUP_BOOKKEEPING: [&str; 3] = ["bookmarks", "group_checks", "rated_groups"];

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[rstest]
#[case::sqlite(Backend::Sqlite)]
#[case::postgres(Backend::Postgres)]
#[tokio::test]
async fn an_erased_tenant_is_in_no_table(
    #[case] backend: Backend,
    #[values(false, true)] has_worker: bool,
) -> Result {
    let clock = Clock::stopped();
    let (database, store) = Database::open(backend, &clock).await?;
    let app = App::new(&store, "orders").await?;
    Box::pin(app.serve(ERASED)).await?;
    let last_event = store.streams("", 1).await?[0].head;
    Box::pin(app.serve(KEPT)).await?;
    app.add_unclaimed_work(ERASED).await?;

    let before = database.search(ERASED).await?;
    for table in MARKED {
        assert!(before.contains_key(table), "no marker in {table}");
    }
    let kept = kept_rows(&database).await?;

    let stop = StopToken::new();
    let worker = has_worker.then(|| tokio::spawn(app.worker(false).run(stop.clone())));
    store.unschedule(ERASED).await?;
    Box::pin(delete_jobs(&app, has_worker)).await?;
    for key in keys(ERASED) {
        app.orders.free_key(&key).await?;
    }
    // The lock expires too.
    clock.advance(RATE_PERIOD + SECOND);
    sweep(&app).await?;
    app.events.trim_to(last_event).await?;
    store
        .try_lock(ERASED, "operator", 60)
        .await?
        .ok_or("the lock is held")?
        .release()
        .await?;
    if let Some(worker) = worker {
        // On Postgres, a sweep skips leftovers while a claim has the queue's lock.
        for _ in 0..5 {
            if database.search(ERASED).await?.is_empty() {
                break;
            }
            sweep(&app).await?;
        }
        stop.cancel();
        worker.await??;
    }

    assert_eq!(kept_rows(&database).await?, kept);
    let left = database.search(ERASED).await?;
    assert!(left.is_empty(), "{left:#?}");

    // The other tenant's workflow still resumes, and is followed by its rerun.
    let waiting = app
        .orders
        .workflow_by_key(&key(&(Kind::AwaitsSignal, KEPT.into())));
    waiting
        .signal_untyped(&format!("{KEPT} signal"), KEPT)
        .await?;
    assert_eq!(app.orders_worker().drain_now().await?.done, 2);
    store.close().await;
    Ok(())
}

async fn sweep(app: &App) -> Result {
    for queue in app.queues() {
        queue.sweep_expired().await?;
    }
    Ok(())
}

async fn kept_rows(database: &Database) -> Result<Tables> {
    let mut tables = database.search(KEPT).await?;
    tables.retain(|table, _| !GROUP_BOOKKEEPING.contains(&table.as_str()));
    Ok(tables)
}

fn is_erased(job: &Job) -> bool {
    String::from_utf8_lossy(&job.payload).contains(ERASED)
}

async fn delete_jobs(app: &App, has_worker: bool) -> Result {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut found = count_compensations(app, has_worker).await?;
        for queue in app.queues() {
            let counts = queue.cancel_where(is_erased).run().await?;
            found += counts.cancelled + counts.skipped;
            let dead = queue.purge_dead(is_erased, u64::MAX).await?;
            found += dead.changed;
            for job in dead.spared {
                found += u64::from(queue.purge(job.id).await?);
            }
            found += queue.purge_history(is_erased, u64::MAX).await?;
        }
        if found == 0 {
            return Ok(());
        }
        assert!(Instant::now() < deadline, "{found} jobs are left");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Counts the tenant's live compensations, and cancels them if no worker will run them.
async fn count_compensations(app: &App, has_worker: bool) -> Result<u64> {
    let mut count = 0;
    for state in [JobState::Waiting, JobState::Pending, JobState::Processing] {
        for job in app
            .undo
            .jobs(state, None, 100)
            .await?
            .jobs
            .into_iter()
            .filter(is_erased)
        {
            count += 1;
            if !has_worker {
                app.undo.cancel(job.id).await?;
            }
        }
    }
    Ok(count)
}
