//! A billing service with sqlx 0.8.
//!
//! `join_tx` and `over_pool` don't accept this version's types, so it uses commands and `step_sql`.
//!
//! If sqlx 0.8 runs your migrations, use 0.8.6 or connect with `disable_statement_logging()`. In a debug
//! build, 0.8.1 can take over a minute to format alkstore's schema script for its log of slow statements.

use alkstore::worker::{Attempt, Failure};
use alkstore::{StopToken, Store};
use alkstore_postgres::{APPLY, Postgres};
use sqlx::{PgConnection, PgPool};

use crate::billing::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

async fn place_order(tx: &mut PgConnection, id: i32, command: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO orders VALUES ($1, 0)");
    insert.bind(id).execute(&mut *tx).await?;
    sqlx::query(APPLY).bind(command).execute(&mut *tx).await?;
    Ok(())
}

async fn charge<S>(attempt: &Attempt<S>, db: PgPool, bill: Bill) -> Result<(), Failure> {
    let step = attempt.step_sql("charge", async move |checkpoint| {
        let mut tx = db.begin().await?;
        sqlx::query("UPDATE orders SET billed = billed + $1 WHERE id = $2")
            .bind(bill.cents)
            .bind(bill.order)
            .execute(&mut *tx)
            .await?;
        let command = checkpoint.command(&())?;
        sqlx::query(APPLY).bind(command).execute(&mut *tx).await?;
        Ok(tx.commit().await?)
    });
    step.await
}

pub async fn serve(store: &Store<Postgres>, url: String) -> Result<(), Failure> {
    let bills = bills(store)?;
    let db = PgPool::connect(&url).await?;
    sqlx::query(SCHEMA).execute(&db).await?;

    let mut tx = db.begin().await?;
    let command = bills.job(&ROLLED_BACK).command()?;
    place_order(&mut tx, ROLLED_BACK.order, &command).await?;
    tx.rollback().await?;
    let mut tx = db.begin().await?;
    let command = bills.job(&COMMITTED).command()?;
    place_order(&mut tx, COMMITTED.order, &command).await?;
    tx.commit().await?;

    let stop = StopToken::new();
    let worker = store.worker("billing", stop.clone());
    let worker = worker.handle(bills.slots(8), async move |attempt, bill| {
        charge(&attempt, db, bill).await?;
        send_receipt(&attempt)
    });
    worker.run(stop).await?;
    Ok(())
}
