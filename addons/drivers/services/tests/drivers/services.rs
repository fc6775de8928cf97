//! Runs each example service, and checks what it leaves in the database.

use alkstore::{Engine, JobState, MINUTE, QueueOpts, Store};
use alkstore_driver_services::with_sea_orm::order;
use alkstore_driver_services::{with_diesel, with_rusqlite, with_sea_orm, with_tokio_postgres};

use crate::support::{Result, orders, postgres, sqlite};

async fn bills_once<E: Engine>(store: &Store<E>, service: impl Future<Output = Result>) -> Result {
    // A service whose job dies would never stop.
    tokio::time::timeout(2 * MINUTE, service).await??;
    assert_eq!(orders(store).await?, [order::Model { id: 1, billed: 250 }]);
    let bills = store.queue("bills", QueueOpts::default())?;
    for state in [JobState::Pending, JobState::Processing, JobState::Dead] {
        assert_eq!(bills.jobs(state, None, 9).await?.jobs.len(), 0, "{state:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sea_orm_on_postgres() -> Result {
    let db = postgres().await?;
    bills_once(&db.store, with_sea_orm::serve(&db.store, &db.target)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn sea_orm_on_sqlite() -> Result {
    let db = sqlite().await?;
    let url = format!("sqlite://{}", db.target);
    bills_once(&db.store, with_sea_orm::serve(&db.store, &url)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn diesel_on_postgres() -> Result {
    let db = postgres().await?;
    bills_once(
        &db.store,
        with_diesel::postgres::serve(&db.store, db.target),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn diesel_on_sqlite() -> Result {
    let db = sqlite().await?;
    bills_once(&db.store, with_diesel::sqlite::serve(&db.store, db.target)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn tokio_postgres() -> Result {
    let db = postgres().await?;
    bills_once(&db.store, with_tokio_postgres::serve(&db.store, db.target)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rusqlite() -> Result {
    let db = sqlite().await?;
    bills_once(&db.store, with_rusqlite::serve(&db.store, db.target)).await
}
