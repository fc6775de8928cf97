//! Chooses the engine at runtime from a URL, and runs the application's SQL on either driver.
//!
//! ```text
//! cargo run -p alkstore-examples --bin any-engine -- app.db
//! cargo run -p alkstore-examples --bin any-engine -- postgres://app@localhost/app
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

use std::any::Any;

use alkstore::{Drivers, QueueOpts};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use serde::Serialize;
use sqlx::{PgConnection, SqliteConnection};

#[derive(Serialize)]
struct Pack {
    item: &'static str,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).unwrap_or("app.db".to_owned());
    let engines = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = engines.open(&url).await?;
    let packing = store.queue("packing", QueueOpts::default())?.typed();

    let mut tx = store.begin_tx().await?;
    execute(
        tx.connection(),
        "CREATE TABLE IF NOT EXISTS orders (item TEXT)",
    )
    .await?;
    execute(tx.connection(), "INSERT INTO orders (item) VALUES ('tea')").await?;
    let id = packing.job(&Pack { item: "tea" }).send_tx(&mut tx).await?;
    tx.commit().await?;
    println!("job {id} packs the order");
    store.close().await;
    Ok(())
}

/// Runs a statement on the connection of either driver.
async fn execute(connection: &mut (dyn Any + Send), sql: &'static str) -> sqlx::Result<()> {
    if let Some(sqlite) = connection.downcast_mut::<SqliteConnection>() {
        sqlx::query(sql).execute(sqlite).await?;
    } else if let Some(postgres) = connection.downcast_mut::<PgConnection>() {
        sqlx::query(sql).execute(postgres).await?;
    }
    Ok(())
}
