//! Runs each service, and checks what it leaves in the database.

use alkstore::{JobState, MINUTE, QueueOpts, Store};
use alkstore_postgres::{Postgres, sqlx};
use alkstore_test_postgres::PostgresServer;

type Result = std::result::Result<(), alkstore::worker::Failure>;

async fn bills_once(serve: impl AsyncFnOnce(&Store<Postgres>, String) -> Result) -> Result {
    let database = PostgresServer::shared().create_database();
    let store = Store::<Postgres>::open(&database.url()).await?;
    // A service whose job dies would never stop.
    tokio::time::timeout(2 * MINUTE, serve(&store, database.url())).await??;

    let mut tx = store.begin_tx().await?;
    let select = sqlx::query_as("SELECT id, billed FROM orders");
    let orders: Vec<(i32, i32)> = select.fetch_all(tx.connection()).await?;
    tx.commit().await?;
    assert_eq!(orders, [(1, 250)]);
    let bills = store.queue("bills", QueueOpts::default())?;
    for state in [JobState::Pending, JobState::Processing, JobState::Dead] {
        assert_eq!(bills.jobs(state, None, 9).await?.jobs.len(), 0, "{state:?}");
    }
    Ok(())
}

#[tokio::test]
async fn sqlx_0_8() -> Result {
    bills_once(crate::with_sqlx::serve).await
}

#[tokio::test]
async fn sea_orm_1() -> Result {
    bills_once(crate::with_sea_orm::serve).await
}

#[tokio::test]
async fn diesel_async() -> Result {
    bills_once(crate::with_diesel_async::serve).await
}
