//! Chooses the engine at runtime from a URL, and takes one order through the service.
//!
//! ```text
//! cargo run -p alkstore-examples --bin any-engine -- app.db
//! cargo run -p alkstore-examples --bin any-engine -- postgres://app@localhost/app
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its result")]

use alkstore::Drivers;
use alkstore::worker::Failure;
use alkstore_examples::any_engine::{Service, migrate};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let url = std::env::args().nth(1).unwrap_or("app.db".to_owned());
    let engines = Drivers::new().with::<Sqlite>().with::<Postgres>();
    let store = engines.open(&url).await?;
    migrate(&store).await?;
    let service = Service::new(&store, |order| {
        println!("receipt for order {}", order.id);
        Ok(())
    });

    service.place_order("ada", 250).await?;
    // A service calls `run` instead, which keeps waiting for more work.
    service.worker().drain_now().await?;
    println!("ada has spent {} cents", service.total("ada").await?);
    if let Some(orders) = service.close_books().await? {
        println!("orders closed: {orders}");
    }
    store.close().await;
    Ok(())
}
