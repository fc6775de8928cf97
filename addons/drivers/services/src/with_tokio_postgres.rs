//! A billing service with tokio-postgres.

use alkstore::worker::{Attempt, Failure};
use alkstore::{StopToken, Store};
use alkstore_postgres::{APPLY, Postgres};
use tokio_postgres::{Client, NoTls, Transaction};

use crate::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

async fn place_order(tx: &Transaction<'_>, id: i32, command: &str) -> Result<(), Failure> {
    tx.execute("INSERT INTO orders VALUES ($1, 0)", &[&id])
        .await?;
    tx.execute(APPLY, &[&command]).await?;
    Ok(())
}

async fn charge<S>(attempt: &Attempt<S>, mut db: Client, bill: Bill) -> Result<(), Failure> {
    let step = attempt.step_sql("charge", async move |checkpoint| {
        let tx = db.transaction().await?;
        let update = "UPDATE orders SET billed = billed + $1 WHERE id = $2";
        tx.execute(update, &[&bill.cents, &bill.order]).await?;
        tx.execute(APPLY, &[&checkpoint.command(&())?]).await?;
        Ok(tx.commit().await?)
    });
    step.await
}

/// A larger service would take its connections from a pool.
async fn connect(url: &str) -> Result<Client, Failure> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

pub async fn serve(store: &Store<Postgres>, url: String) -> Result<(), Failure> {
    let bills = bills(store)?;
    let mut db = connect(&url).await?;
    db.batch_execute(SCHEMA).await?;

    let tx = db.transaction().await?;
    place_order(&tx, ROLLED_BACK.order, &bills.job(&ROLLED_BACK).command()?).await?;
    tx.rollback().await?;
    let tx = db.transaction().await?;
    place_order(&tx, COMMITTED.order, &bills.job(&COMMITTED).command()?).await?;
    tx.commit().await?;

    let stop = StopToken::new();
    let worker = store.worker("billing", stop.clone());
    let worker = worker.handle(bills.slots(8), async move |attempt, bill| {
        charge(&attempt, connect(&url).await?, bill).await?;
        send_receipt(&attempt)
    });
    worker.run(stop).await?;
    Ok(())
}
