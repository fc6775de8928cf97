//! Compares the dashboard's lists and bulk cancels on a small and a large database.
//!
//! Arguments select engines (`sqlite`, `postgres`) and sections (`lists`, `cancel-jobs`,
//! `cancel-workflows`). The large database has a million jobs, or 100,000 with `--quick`.
//!
//! SQLite has `synchronous=NORMAL`. On Postgres each commit waits for the disk.

mod cancel;
mod fixture;
mod lists;

use alkstore_benches::Arguments;
use alkstore_test_postgres::{PostgresServer, ServerOptions};

use crate::fixture::Backlog;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result {
    if let Ok(url) = std::env::var(cancel::CHILD_URL) {
        return cancel::run_child(&url).await;
    }
    let arguments = Arguments::from_command_line();
    let jobs = arguments.length.pick(10_000, 100_000, 1_000_000);
    let rounds = arguments.length.pick(3, 21, 101);
    for engine in arguments.selected(&["sqlite", "postgres"]) {
        let options = ServerOptions::new().durable(true);
        let server = (engine == "postgres").then(|| PostgresServer::start(&options));
        let server = server.as_ref();
        for section in arguments.selected(&["lists", "cancel-jobs", "cancel-workflows"]) {
            match section {
                "lists" => lists::compare(engine, server, jobs, rounds).await?,
                "cancel-jobs" => cancel::compare(engine, server, Backlog::Jobs, jobs).await?,
                _ => cancel::compare(engine, server, Backlog::Workflows, jobs).await?,
            }
        }
    }
    Ok(())
}
