//! A billing service with SeaORM.

use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{Engine, QueueOpts, StopToken, Store};
use alkstore_postgres::Postgres;
use alkstore_sea_orm::Orm;
use sea_orm::entity::prelude::*;
use sea_orm::{Database, ExprTrait, Set, Statement, TransactionTrait};
use serde::{Deserialize, Serialize};

const SCHEMA: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, billed INTEGER NOT NULL)";

pub mod order {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub billed: i32,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[derive(Serialize, Deserialize)]
struct Bill {
    order: i32,
    cents: i32,
}

#[tokio::main]
pub async fn main() -> Result<(), Failure> {
    let url = std::env::var("DATABASE_URL")?;
    serve(&Store::<Postgres>::open(&url).await?, &url).await
}

pub async fn serve<E: Engine>(store: &Store<E>, url: &str) -> Result<(), Failure> {
    let db = Database::connect(url).await?;
    db.execute_unprepared(SCHEMA).await?;
    let options = QueueOpts::default().constant_backoff(Duration::from_secs(1));
    let bills = store.queue("bills", options)?.typed::<Bill>();
    let apply = store.apply_sql()?;

    // Enqueue in SeaORM's transaction. Rolling back discards both the order and its job.
    for (cents, is_confirmed) in [(999, false), (250, true)] {
        let tx = db.begin().await?;
        let order = order::ActiveModel {
            id: Set(1),
            billed: Set(0),
        };
        let order = order.insert(&tx).await?.id;
        let command = bills.job(&Bill { order, cents }).command()?;
        let backend = tx.get_database_backend();
        let enqueue = Statement::from_sql_and_values(backend, &apply, [command.into()]);
        tx.execute_raw(enqueue).await?;
        if is_confirmed {
            tx.commit().await?;
        } else {
            tx.rollback().await?;
        }
    }

    // Handle the job in alkstore's transaction, which also completes the job.
    let stop = StopToken::new();
    let worker = store.worker("billing", stop.clone());
    let worker = worker.handle_tx(bills.slots(8), async |tx, attempt, bill| {
        let billed = Expr::col(order::Column::Billed).add(bill.cents);
        order::Entity::update_many()
            .col_expr(order::Column::Billed, billed)
            .filter(order::Column::Id.eq(bill.order))
            .exec(&Orm::new(tx))
            .await?;
        if attempt.attempts == 1 {
            return Err("this rolls the update back, and the job is retried".into());
        }
        attempt.state.cancel(); // Stops the worker, as SIGTERM would in a real service.
        Ok(())
    });
    worker.run(stop).await?;
    println!("{:?}", order::Entity::find().all(&db).await?);
    Ok(())
}
