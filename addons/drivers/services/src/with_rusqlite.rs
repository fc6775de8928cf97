//! A billing service with rusqlite.

use alkstore::worker::{Attempt, Failure};
use alkstore::{StopToken, Store};
use alkstore_sqlite::{APPLY, Sqlite};
use rusqlite::{Connection, Transaction, TransactionBehavior::Immediate};
use tokio::task::{block_in_place, spawn_blocking};

use crate::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

fn place_order(tx: &Transaction, id: i32, command: &str) -> rusqlite::Result<()> {
    tx.execute("INSERT INTO orders VALUES (?, 0)", [id])?;
    tx.prepare_cached(APPLY)?.execute([command])?;
    Ok(())
}

async fn charge<S>(attempt: &Attempt<S>, mut db: Connection, bill: Bill) -> Result<(), Failure> {
    let step = attempt.step_sql("charge", async move |checkpoint| {
        let write = move || {
            let tx = db.transaction_with_behavior(Immediate)?;
            let update = "UPDATE orders SET billed = billed + ? WHERE id = ?";
            tx.execute(update, [bill.cents, bill.order])?;
            tx.execute(APPLY, [checkpoint.command(&())?])?;
            Ok(tx.commit()?)
        };
        spawn_blocking(write).await?
    });
    step.await
}

pub async fn serve(store: &Store<Sqlite>, path: String) -> Result<(), Failure> {
    let bills = bills(store)?;
    block_in_place(|| -> Result<(), Failure> {
        let mut db = Connection::open(&path)?;
        db.execute_batch(SCHEMA)?;

        let tx = db.transaction()?;
        place_order(&tx, ROLLED_BACK.order, &bills.job(&ROLLED_BACK).command()?)?;
        tx.rollback()?;
        let tx = db.transaction()?;
        place_order(&tx, COMMITTED.order, &bills.job(&COMMITTED).command()?)?;
        Ok(tx.commit()?)
    })?;

    let stop = StopToken::new();
    let worker = store.worker("billing", stop.clone());
    let worker = worker.handle(bills.slots(1), async move |attempt, bill| {
        let db = spawn_blocking(move || Connection::open(path)).await??;
        charge(&attempt, db, bill).await?;
        send_receipt(&attempt)
    });
    worker.run(stop).await?;
    Ok(())
}
