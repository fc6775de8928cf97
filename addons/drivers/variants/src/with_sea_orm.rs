//! A billing service with SeaORM 1.

use alkstore::worker::{Attempt, Failure};
use alkstore::{StopToken, Store};
use alkstore_postgres::{APPLY, Postgres};
use sea_orm::entity::prelude::*;
use sea_orm::{Database, DatabaseTransaction, DbBackend, DbConn, Set, Statement, TransactionTrait};

use crate::billing::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};

pub mod order {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub billed: i32,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

async fn apply(tx: &DatabaseTransaction, command: &str) -> Result<(), DbErr> {
    let apply = Statement::from_sql_and_values(DbBackend::Postgres, APPLY, [command.into()]);
    tx.execute(apply).await?;
    Ok(())
}

async fn place_order(tx: &DatabaseTransaction, id: i32, command: &str) -> Result<(), DbErr> {
    let order = order::ActiveModel {
        id: Set(id),
        billed: Set(0),
    };
    order.insert(tx).await?;
    apply(tx, command).await
}

async fn charge<S>(attempt: &Attempt<S>, db: DbConn, bill: Bill) -> Result<(), Failure> {
    let step = attempt.step_sql("charge", async move |checkpoint| {
        let tx = db.begin().await?;
        let billed = Expr::col(order::Column::Billed).add(bill.cents);
        order::Entity::update_many()
            .col_expr(order::Column::Billed, billed)
            .filter(order::Column::Id.eq(bill.order))
            .exec(&tx)
            .await?;
        apply(&tx, &checkpoint.command(&())?).await?;
        Ok(tx.commit().await?)
    });
    step.await
}

pub async fn serve(store: &Store<Postgres>, url: String) -> Result<(), Failure> {
    let bills = bills(store)?;
    let db = Database::connect(url).await?;
    db.execute_unprepared(SCHEMA).await?;

    let tx = db.begin().await?;
    let command = bills.job(&ROLLED_BACK).command()?;
    place_order(&tx, ROLLED_BACK.order, &command).await?;
    tx.rollback().await?;
    let tx = db.begin().await?;
    let command = bills.job(&COMMITTED).command()?;
    place_order(&tx, COMMITTED.order, &command).await?;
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
