//! Runs the example agent's web page and worker. Kill it at any moment, and start it again.
//!
//! ```text
//! cargo run -p alkstore-examples --bin agent
//! ```

#![allow(clippy::print_stdout, reason = "the program prints its URL")]

use std::net::Ipv4Addr;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{StopToken, Store};
use alkstore_examples::agent::model::Model;
use alkstore_examples::agent::tools::Tools;
use alkstore_examples::agent::{App, http};
use clap::Parser;
use tokio::net::TcpListener;

/// Slow enough to watch.
const LATENCY: Duration = Duration::from_millis(400);
const THROTTLE_EVERY: u64 = 7;

/// A chat agent with a fake model.
#[derive(Parser)]
struct Arguments {
    /// The SQLite file, which is created if it doesn't exist.
    #[arg(long, default_value = "agent.db")]
    database: String,
    /// The port on 127.0.0.1, or 0 for any free one.
    #[arg(long, default_value_t = 3000)]
    port: u16,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port)).await?;
    let store = Store::open(&arguments.database).await?;
    let model = Model::new(LATENCY, THROTTLE_EVERY);
    let app = App::open(store, model, Tools { latency: LATENCY }).await?;
    println!("http://{}", listener.local_addr()?);

    // On Ctrl-C, shut down the HTTP server first, then the worker.
    let stop = StopToken::new();
    let requests = async {
        axum::serve(listener, http::router(app.clone()))
            .with_graceful_shutdown(async { drop(tokio::signal::ctrl_c().await) })
            .await?;
        stop.cancel();
        Ok::<_, Failure>(())
    };
    let jobs = async { Ok(app.worker().run(stop.clone()).await?) };
    tokio::try_join!(requests, jobs)?;
    app.store.close().await;
    Ok(())
}
