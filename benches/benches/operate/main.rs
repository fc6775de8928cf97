//! Compares the dashboard's lists, bulk cancels and sweeps on a small and a large database.
//!
//! Arguments select engines (`sqlite`, `postgres`) and sections (`lists`, `groups`, `values`, `cancel-jobs`,
//! `cancel-workflows`, `sweep`). The large database has a million jobs, or 100,000 with `--quick`.
//!
//! SQLite has `synchronous=NORMAL`. On Postgres each commit waits for the disk.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench operate -- lists cancel-jobs
//! ```
//!
//! # Results
//!
//! Measured on two cores with Postgres 15. The first row and the cancellation rows ran on Intel Xeon.
//! The others ran on a faster AMD EPYC.
//!
//! Pages have 50 rows and are rendered without an HTTP connection, after `VACUUM ANALYZE` on
//! Postgres. Their times are medians of 101 requests that alternate between the two sizes. Each
//! cancel ran once. Every list page also reads a sample of up to 1,200 jobs, for its counts, groups and errors.
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | A page of suspended workflows, among a thousand / a million | 6.6 / 9.3 ms | 44 / 56 ms |
//! | A queue's page, with all jobs in one group | 3.2 / 4.2 ms | 13 / 15 ms |
//! | The same, in groups of ten | 2.8 / 3.7 ms | 9.2 / 11 ms |
//! | The same, filtered by a group that doesn't exist | 3.6 / 5.7 ms | 13 / 19 ms |
//! | The page of a workflow with 25 values of 1 MB | 15 KB | 15 KB |
//! | Cancelling 100,000 / a million jobs | 2.6 / 25 s | 2.4 / 25 s |
//! | Peak memory of the cancelling process | 19 / 19 MiB | 19 / 19 MiB |
//! | Send-to-handler latency on another queue during the cancel, p99 | 8.4 / 10 ms | 8.3 / 8.4 ms |
//! | The same, longest | 11 / 20 ms | 9.9 / 30 ms |
//! | An idle sweep beside a thousand / a million kept jobs (debug build) | 0.29 / 0.28 ms | 3.8 / 3.8 ms |

mod cancel;
mod fixture;
mod lists;
mod sweep;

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
        for section in arguments.selected(&[
            "lists",
            "groups",
            "values",
            "cancel-jobs",
            "cancel-workflows",
            "sweep",
        ]) {
            match section {
                "lists" => lists::compare(engine, server, Backlog::Workflows, jobs, rounds).await?,
                "groups" => {
                    for size in [i64::MAX, 10] {
                        lists::compare(engine, server, Backlog::Groups(size), jobs, rounds).await?;
                    }
                }
                "sweep" => sweep::compare(engine, server, jobs, rounds).await?,
                "values" => lists::large_values(engine, server).await?,
                "cancel-jobs" => cancel::compare(engine, server, Backlog::Jobs, jobs).await?,
                _ => cancel::compare(engine, server, Backlog::Workflows, jobs).await?,
            }
        }
    }
    Ok(())
}
