//! A billing service with Diesel.
//!
//! Diesel blocks, so the handler uses `spawn_blocking`. On SQLite, set a busy timeout on each new
//! connection, and use `immediate_transaction` if you read before you write.

diesel::table! {
    orders {
        id -> Integer,
        billed -> Integer,
    }
}

// The code is the same for both databases, but making it generic would bury it in trait bounds.
macro_rules! service {
    () => {
        use alkstore::worker::{Attempt, Failure};
        use alkstore::{StopToken, Store};
        use diesel::connection::SimpleConnection;
        use diesel::result::Error::RollbackTransaction;
        use diesel::{prelude::*, sql_query, sql_types::Text};
        use tokio::task::{block_in_place, spawn_blocking};

        use super::orders;
        use crate::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

        fn place_order(tx: &mut Db, id: i32, command: &str) -> QueryResult<()> {
            diesel::insert_into(orders::table)
                .values((orders::id.eq(id), orders::billed.eq(0)))
                .execute(tx)?;
            sql_query(APPLY).bind::<Text, _>(command).execute(tx)?;
            Ok(())
        }

        async fn charge<S>(attempt: &Attempt<S>, mut db: Db, bill: Bill) -> Result<(), Failure> {
            let step = attempt.step_sql("charge", async move |checkpoint| {
                let write = move |tx: &mut Db| {
                    diesel::update(orders::table.find(bill.order))
                        .set(orders::billed.eq(orders::billed + bill.cents))
                        .execute(tx)?;
                    let command = checkpoint.command(&())?;
                    sql_query(APPLY).bind::<Text, _>(command).execute(tx)?;
                    Ok(())
                };
                spawn_blocking(move || db.transaction(write)).await?
            });
            step.await
        }

        /// A larger service would take its connections from a pool.
        fn connect(url: &str) -> Result<Db, Failure> {
            let mut db = Db::establish(url)?;
            db.batch_execute(SET_LOCK_TIMEOUT)?;
            Ok(db)
        }

        pub async fn serve(store: &Store<Engine>, url: String) -> Result<(), Failure> {
            let bills = bills(store)?;
            block_in_place(|| -> Result<(), Failure> {
                let mut db = connect(&url)?;
                db.batch_execute(SCHEMA)?;

                let command = bills.job(&ROLLED_BACK).command()?;
                let rolled_back: QueryResult<()> = db.transaction(|tx| {
                    place_order(tx, ROLLED_BACK.order, &command)?;
                    Err(RollbackTransaction)
                });
                assert_eq!(rolled_back, Err(RollbackTransaction));
                let command = bills.job(&COMMITTED).command()?;
                Ok(db.transaction(|tx| place_order(tx, COMMITTED.order, &command))?)
            })?;

            let stop = StopToken::new();
            let worker = store.worker("billing", stop.clone());
            let worker = worker.handle(bills.slots(1), async move |attempt, bill| {
                let db = spawn_blocking(move || connect(&url)).await??;
                charge(&attempt, db, bill).await?;
                send_receipt(&attempt)
            });
            worker.run(stop).await?;
            Ok(())
        }
    };
}

pub mod postgres {
    use alkstore_postgres::{APPLY, Postgres as Engine};
    use diesel::PgConnection as Db;

    const SET_LOCK_TIMEOUT: &str = "SET lock_timeout = 5000";

    service!();
}

pub mod sqlite {
    use alkstore_sqlite::{APPLY, Sqlite as Engine};
    use diesel::SqliteConnection as Db;

    const SET_LOCK_TIMEOUT: &str = "PRAGMA busy_timeout = 5000";

    service!();
}
