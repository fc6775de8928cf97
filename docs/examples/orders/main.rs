//! Runs the example shop's HTTP server and worker.
//!
//! ```text
//! cargo run -p alkstore-examples --bin orders -- orders.db 127.0.0.1:3000
//! cargo run -p alkstore-examples --bin orders -- postgres://app@localhost/app 127.0.0.1:3000
//!
//! curl -i localhost:3000/orders --json '{"customer": "ada", "item": "tea", "cents": 250}'
//! curl -i localhost:3000/customers/ada
//! ```

#![allow(clippy::print_stdout, reason = "the program shows its work")]

use std::time::Duration;

use alkstore::{Engine, StopToken, Store};
use alkstore_examples::orders::partner::Partner;
use alkstore_examples::orders::{App, BoxError, http, jobs};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{PgPool, SqlitePool};
use tokio::net::TcpListener;

/// How long a shutdown waits for running jobs and open responses, none of which take long here.
const GRACE: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let database = arguments.next().unwrap_or("orders.db".to_owned());
    let address = arguments.next().unwrap_or("127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    // The store can share a pool that the application already has.
    if database.starts_with("postgres") {
        let options = PostgresOptions::new();
        let pool = PgPool::connect_with(options.parse_url(&database)?).await?;
        let engine = options.over_pool(pool.clone()).await?;
        serve(Store::new(engine), listener).await?;
        pool.close().await;
    } else {
        let file = database.parse::<SqliteConnectOptions>()?;
        // With a lazy pool, the store creates the file, and makes it private.
        let pool = SqlitePool::connect_lazy_with(file.create_if_missing(true));
        let engine = SqliteOptions::new().over_pool(pool.clone()).await?;
        serve(Store::new(engine), listener).await?;
        pool.close().await;
    }
    Ok(())
}

/// Serves requests and runs jobs until a signal arrives.
async fn serve<E: Engine>(store: Store<E>, listener: TcpListener) -> Result<(), BoxError> {
    let stop = StopToken::on_signal()?;
    let address = listener.local_addr()?;
    let app = App::open(store, address).await?;
    let routes = http::router(app.clone()).merge(Partner::default().router());
    println!("listening on {address}");

    // If either fails, the other stops too, so that the process can be restarted.
    let server = axum::serve(listener, routes).with_graceful_shutdown(stop.cancelled());
    let worker = jobs::worker(&app).grace(GRACE);
    worker.run_beside(server, stop).await??;
    app.store.close().await;
    Ok(())
}
