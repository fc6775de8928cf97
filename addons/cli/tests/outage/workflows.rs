//! Seeded tests of a single handler, which need neither the shop nor the CLI.

mod deploys;
mod lists;

use alkstore::__tools::failed_step;
use alkstore::{BoxedEngine, BoxedStore, Job, TypedQueue};

use crate::Result;
use crate::databases::{PostgresDatabase, SqliteDatabase};
use crate::world::Api;

type Jobs = TypedQueue<BoxedEngine, u64>;

/// Each seed covers every kind of fault or change, so few are needed. The engines get different ones.
fn on_sqlite(simulate: impl AsyncFn(&BoxedStore, u64, &Api) -> Result + Sync) {
    crate::run_seeds(
        1..5,
        async || SqliteDatabase::with_tables("").await,
        async |database, seed, api| {
            let clock = api.world().clock.clone();
            let store = database.reset(&clock).await?.boxed();
            let result = simulate(&store, seed, api).await;
            store.close().await;
            result
        },
    );
}

fn on_postgres(simulate: impl AsyncFn(&BoxedStore, u64, &Api) -> Result + Sync) {
    crate::run_seeds(
        5..7,
        async || PostgresDatabase::with_tables("").await,
        async |database, seed, api| {
            let clock = api.world().clock.clone();
            let store = database.reset(&clock).await?.boxed();
            let result = simulate(&store, seed, api).await;
            store.close().await;
            result
        },
    );
}

/// Restarts a dead workflow from its failed step if that is safe, and otherwise requeues it.
async fn repair(queue: &Jobs, dead: &Job) -> Result {
    let workflow = queue.workflow(dead.id);
    // After a requeue, every restart needs a review, which consists of reading its risks.
    let was_requeued = dead.run_id != Some(dead.id);
    if let Some(step) = failed_step(dead, &workflow.steps().await?)
        && let Ok(restart) = workflow.plan_restart(step.number).await?
        && (restart.only_retries() || was_requeued && restart.risks().is_empty())
    {
        restart.run().await??;
    } else {
        queue.requeue(dead.id).await?;
    }
    Ok(())
}
