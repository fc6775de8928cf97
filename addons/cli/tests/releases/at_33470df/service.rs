//! Frozen: an application with a saga, written for 0.1.5.
//!
//! It runs on both engines, directly and through [`Wrapper`]. It uses the boxed store so that it is
//! compiled only once.

use std::sync::{Arc, Mutex};

use alkstore::engine::locked;
use alkstore::worker::Failure;
use alkstore::{
    BoxedStore, DAY, Drivers, JobState, QueueOpts, Result, SagaState, SignalName, StopToken,
};
use alkstore_contract_tests::postgres_server::PostgresServer;
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;

use super::engine::Wrapper;

const IN_STOCK: SignalName<bool> = SignalName::new("in stock");

#[tokio::test]
async fn the_service_runs_on_sqlite() -> Result<()> {
    let folder = tempfile::tempdir().expect("a folder");
    service(&folder.path().join("app.db").to_string_lossy()).await
}

#[tokio::test]
async fn the_service_runs_on_postgres() -> Result<()> {
    let database = PostgresServer::shared().create_database();
    service(&database.url()).await
}

async fn service(url: &str) -> Result<()> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = drivers.open(url).await?;
    shop(&store).await?;
    shop(&Wrapper::around(&store).boxed()).await?;
    store.close().await;
    Ok(())
}

/// Order 1 ships, order 2 is sold out, and order 3 is cancelled.
async fn shop(store: &BoxedStore) -> Result<()> {
    let opts = || QueueOpts::default().retry_for(DAY);
    let orders = store.queue("orders", opts())?.typed::<i64>();
    let refunds = store.queue("refunds", opts())?.typed::<i64>();
    let effects = Arc::new(Mutex::new(Vec::<String>::new()));
    let take_effects = || std::mem::take(&mut *locked(&effects));
    let worker = store
        .worker("shop", effects.clone())
        .handle(refunds.slots(1), async |job, order| {
            locked(&job.state).push(format!("refund {order}"));
            Ok(())
        })
        .handle(orders.slots(1), async move |mut run, order| {
            let effects = run.state.clone();
            let record = |effect: &str| {
                locked(&effects).push(format!("{effect} {order}"));
                Ok(())
            };
            run.add_compensation("refund", refunds.job(&order)).await?;
            run.step("charge", async || record("charge")).await?;
            if run.receive(IN_STOCK, DAY).await? != Some(true) {
                return Err(Failure::permanent("sold out"));
            }
            run.point_of_no_return("ship", async || record("ship"))
                .await
        });

    let (mut tx, mut workflows) = (store.begin_tx().await?, Vec::new());
    for order in 1..=3 {
        let id = tx.savepoint(async |tx| orders.job(&order).send_tx(tx).await);
        workflows.push(orders.workflow(id.await?));
    }
    tx.commit().await?;
    worker.drain_now().await?;
    assert_eq!(take_effects(), ["charge 1", "charge 2", "charge 3"]);

    workflows[0].signal(IN_STOCK, &true).await?;
    worker.drain_now().await?;
    assert_eq!(take_effects(), ["ship 1"]);

    workflows[1].signal(IN_STOCK, &false).await?;
    worker.drain_now().await?;
    assert_eq!(take_effects(), ["refund 2"]);
    let sold_out = workflows[1].latest().await?.expect("the dead job");
    assert_eq!(sold_out.state, JobState::Dead);
    assert_eq!(sold_out.saga_state(), Some(SagaState::RolledBack));

    workflows[2].request_cancel().await?;
    worker.run_until_idle(StopToken::new()).await?;
    assert_eq!(take_effects(), ["refund 3"]);
    Ok(())
}
