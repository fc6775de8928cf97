//! `src/jobs.rs` for loco 1.2's starter application. `receipts` stands for one of your models.
//!
//! The commands `task` and `scheduler` skip `before_run`, so a task that enqueues must open its own
//! store, with the first three lines of `start`.

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{BoxedEngine, BoxedStore, Drivers, QueueDef, StopToken, Tx};
use alkstore_postgres::Postgres;
use alkstore_sea_orm::Orm;
use alkstore_sqlite::Sqlite;
use loco_rs::{environment::Environment, prelude::*};

use crate::models::_entities::receipts;

#[derive(serde::Serialize, serde::Deserialize)]
pub struct Bill {
    pub name: String,
}

pub const BILLS: QueueDef<Bill> = QueueDef::new("bills");

async fn bill(tx: &mut Tx<BoxedEngine>, _: Attempt<AppContext>, job: Bill) -> Result<(), Failure> {
    let receipt = receipts::ActiveModel {
        name: Set(job.name),
        ..Default::default()
    };
    // Not `ctx.db`, which is outside the job's transaction.
    receipt.insert(&Orm::new(tx)).await?;
    Ok(())
}

pub fn worker(store: &BoxedStore, ctx: &AppContext) -> Worker<BoxedEngine, AppContext> {
    let worker = store.worker("shop", ctx.clone());
    worker.handle_tx(store.queue_of(BILLS).slots(4), bill)
}

struct Running(StopToken, tokio::task::JoinHandle<()>);

pub async fn start(ctx: &AppContext) -> Result<()> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let url = &ctx.config.database.uri;
    let store = drivers.open(url).await.map_err(Error::wrap)?;
    // Tests run the jobs themselves, with `drain_now`.
    if ctx.environment != Environment::Test {
        let worker = worker(&store, ctx);
        let stop = StopToken::new();
        let token = stop.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = worker.run(token).await {
                tracing::error!("the worker failed: {error:#}");
            }
        });
        ctx.shared_store.insert(Running(stop, task));
    }
    ctx.shared_store.insert(store);
    Ok(())
}

pub async fn stop(ctx: &AppContext) {
    if let Some(Running(stop, task)) = ctx.shared_store.remove() {
        stop.cancel();
        task.await.ok();
    }
    if let Some(store) = ctx.shared_store.get::<BoxedStore>() {
        store.close().await;
    }
}

pub async fn enqueue(
    store: &BoxedStore,
    tx: &sea_orm::DatabaseTransaction,
    job: &Bill,
) -> Result<()> {
    let bills = store.queue_of(BILLS);
    let command = bills.job(job).command().map_err(Error::wrap)?;
    let apply = sea_orm::Statement::from_sql_and_values(
        tx.get_database_backend(),
        store.apply_sql().map_err(Error::wrap)?,
        [command.into()],
    );
    tx.execute_raw(apply).await?;
    Ok(())
}
