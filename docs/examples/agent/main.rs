//! Runs the example agent's web page, worker and dashboard. Kill it at any moment, and start it again.
//!
//! ```text
//! cargo run -p alkstore-examples --bin agent
//! cargo run -p alkstore-examples --bin agent -- --demo
//! ```

#![allow(clippy::print_stdout, reason = "the program prints its URL")]

use std::hash::{BuildHasher as _, RandomState};
use std::net::Ipv4Addr;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{StopToken, Store};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_examples::agent::model::Model;
use alkstore_examples::agent::tools::Tools;
use alkstore_examples::agent::{App, demo, http};
use clap::Parser;
use tokio::net::TcpListener;
use tracing::level_filters::LevelFilter;

/// Slow enough to watch.
const LATENCY: Duration = Duration::from_millis(400);
const THROTTLE_EVERY: u64 = 7;
/// How long a shutdown waits for running jobs and open responses, none of which take long here.
const GRACE: Duration = Duration::from_secs(5);

/// A chat agent with a fake model.
#[derive(Parser)]
struct Arguments {
    /// The SQLite file, which is created if it doesn't exist.
    #[arg(long, default_value = "agent.db")]
    database: String,
    /// The port on 127.0.0.1, or 0 for any free one.
    #[arg(long, default_value_t = 3000)]
    port: u16,
    /// Makes up traffic and an outage in a temporary database, to look at in the dashboard.
    #[arg(long, conflicts_with = "database")]
    demo: bool,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    // The demo's failures would scroll the URLs out of sight.
    let level = if arguments.demo {
        LevelFilter::OFF
    } else {
        LevelFilter::INFO
    };
    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .init();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port)).await?;
    let folder = arguments.demo.then(tempfile::tempdir).transpose()?;
    let temporary = folder
        .as_ref()
        .map(|folder| folder.path().join("demo.db").display().to_string());
    let store = Store::open(&temporary.unwrap_or(arguments.database)).await?;
    let model = Model::new(LATENCY, THROTTLE_EVERY);
    let app = App::open(store, model, Tools { latency: LATENCY }).await?;
    let stop = StopToken::on_signal()?;
    let address = listener.local_addr()?;
    // A real service loads its token from its secrets.
    let token = format!("{:016x}", RandomState::new().hash_one(address));
    println!(
        "http://{address}\nThe dashboard is at http://{address}/dashboard, and its token is {token}"
    );

    let dashboard = router(
        app.store.clone().boxed(),
        PageOpts::default().token(token).allow_changes(true),
    );
    let routes = http::router(app.clone()).nest_service("/dashboard", dashboard);

    let server = axum::serve(listener, routes).with_graceful_shutdown(stop.cancelled());
    tokio::select! {
        served = app.worker().grace(GRACE).run_beside(server, stop) => served??,
        Err(error) = demo::send_messages(&app), if arguments.demo => return Err(error),
    }
    app.store.close().await;
    Ok(())
}
