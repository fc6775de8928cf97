//! A billing service with diesel-async.

use alkstore::worker::{Attempt, Failure};
use alkstore::{StopToken, Store};
use alkstore_postgres::{APPLY, Postgres};
use diesel::result::Error::RollbackTransaction;
use diesel::{prelude::*, sql_query, sql_types::Text};
use diesel_async::{AsyncConnection, AsyncPgConnection as Db, RunQueryDsl};

use crate::billing::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

diesel::table! {
    orders {
        id -> Integer,
        billed -> Integer,
    }
}

async fn apply(tx: &mut Db, command: &str) -> QueryResult<()> {
    let apply = sql_query(APPLY).bind::<Text, _>(command);
    apply.execute(tx).await?;
    Ok(())
}

async fn place_order(tx: &mut Db, id: i32, command: &str) -> QueryResult<()> {
    diesel::insert_into(orders::table)
        .values((orders::id.eq(id), orders::billed.eq(0)))
        .execute(tx)
        .await?;
    apply(tx, command).await
}

async fn charge<S>(attempt: &Attempt<S>, mut db: Db, bill: Bill) -> Result<(), Failure> {
    let step = attempt.step_sql("charge", async move |checkpoint| {
        let write = db.transaction(async move |tx| {
            diesel::update(orders::table.find(bill.order))
                .set(orders::billed.eq(orders::billed + bill.cents))
                .execute(tx)
                .await?;
            Ok(apply(tx, &checkpoint.command(&())?).await?)
        });
        write.await
    });
    step.await
}

pub async fn serve(store: &Store<Postgres>, url: String) -> Result<(), Failure> {
    let bills = bills(store)?;
    let mut db = Db::establish(&url).await?;
    sql_query(SCHEMA).execute(&mut db).await?;

    let command = bills.job(&ROLLED_BACK).command()?;
    let rolled_back = db.transaction(async |tx| {
        place_order(tx, ROLLED_BACK.order, &command).await?;
        Err::<(), _>(RollbackTransaction)
    });
    assert_eq!(rolled_back.await, Err(RollbackTransaction));
    let command = bills.job(&COMMITTED).command()?;
    db.transaction(async |tx| place_order(tx, COMMITTED.order, &command).await)
        .await?;

    let stop = StopToken::new();
    let worker = store.worker("billing", stop.clone());
    let worker = worker.handle(bills.slots(8), async move |attempt, bill| {
        // A larger service would take its connections from a pool.
        let db = Db::establish(&url).await?;
        charge(&attempt, db, bill).await?;
        send_receipt(&attempt)
    });
    worker.run(stop).await?;
    Ok(())
}
