//! Builds a projection from a stream. Two workers share one consumer, and each event is counted
//! exactly once.
//!
//! ```text
//! cargo run -p alkstore-examples --bin projection -- app.db
//! cargo run -p alkstore-examples --bin projection -- postgres://app@localhost/app
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

use alkstore::{Drivers, StopToken, StreamDef};
use alkstore_postgres::Postgres;
use alkstore_sql::{query, query_scalar};
use alkstore_sqlite::Sqlite;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const ORDERS: StreamDef<u32> = StreamDef::new("orders");

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).unwrap_or("app.db".to_owned());
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = drivers.open(&url).await?;
    let mut tx = store.begin_tx().await?;
    query("CREATE TABLE IF NOT EXISTS totals (orders BIGINT NOT NULL)")
        .execute(&mut tx)
        .await?;
    query("INSERT INTO totals SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM totals)")
        .execute(&mut tx)
        .await?;
    tx.commit().await?;

    let orders = store.stream_of(ORDERS);
    let offsets = orders.each(&Vec::from_iter(1..=100)).send().await?;
    let last = offsets.last().copied();
    let stop = StopToken::new();

    // The count and the consumer's offset commit together.
    let instance = || {
        let worker = store.worker("counter", stop.clone());
        let totals = orders.consumer("totals").per_commit(20);
        worker.handle_tx(totals, async move |tx, event, _order| {
            query("UPDATE totals SET orders = orders + 1")
                .execute(tx)
                .await?;
            if Some(event.offset) == last {
                event.state.cancel();
            }
            Ok(())
        })
    };
    tokio::try_join!(instance().run(stop.clone()), instance().run(stop.clone()))?;

    let select = query_scalar("SELECT orders FROM totals");
    let total: i64 = select.fetch_one(&store).await?;
    println!("{total} orders");
    store.close().await;
    Ok(())
}
