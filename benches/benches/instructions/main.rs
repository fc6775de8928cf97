//! Counts the instructions that Postgres executes per job, on a private server under callgrind.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench instructions -- [WORKLOAD...]
//! cargo bench -p alkstore-benches --bench instructions -- client
//! ```
//!
//! `client` counts the application's instructions instead, to compare a static store with a boxed one.
//!
//! The server's counts don't depend on how the client was built, so `--profile dev` works too. Most repeat
//! within a few percent. The exceptions are `lone-grouped`, `per-commit` and the second idle
//! process, where timing decides which statements a worker runs. Use a quiet machine for those.
//!
//! The counts leave out the kernel, waiting for locks or the disk, background processes such as
//! autovacuum, and the engine's occasional searches for dead tuples and frozen sessions. You need valgrind and the
//! Postgres server binaries.
//!
//! # Results
//!
//! Measured on two AMD EPYC cores with Postgres 15.
//!
//! These are thousands of server instructions per job, counted by callgrind on warm connections.
//! They are medians. Each payload is one integer, and the groups' jobs are interleaved. To keep it
//! warm, the pool has one connection when jobs arrive alone.
//!
//! | | plain queue | ordered groups |
//! |---|---:|---:|
//! | sending one job | 347 | 540 |
//! | claim to ack, for a job that arrives alone | 831 | 2,464 |
//! | extra, if that job also wakes a second worker process | 301 | |
//! | claim to ack, from a backlog in claims of 32 | 143 | 517 |
//! | an application row and a job in a `Tx` | 456 | |
//! | `handle_tx` with one insert, without the claim | 379 | |
//! | the same in `batches(10)` | 99 | |
//!
//! The second process's count ranges from 290,000 to 1.4 million, because it needs more queries if
//! it finds the job still locked. `per_commit(10)` counts 373,000, which isn't representative:
//! callgrind is so slow that the worker commits after three or four jobs.
//!
//! A compensation that is never needed costs less than a `step_tx` that sends a job, because it
//! only writes its step. A saga also pays once for its point of no return. These are thousands of
//! instructions:
//!
//! | | `step_tx` sends the job, then a step | `add_compensation`, then `point_of_no_return` |
//! |---|---:|---:|
//! | a workflow with one such job, from claim to ack | 2,649 | 2,965 |
//! | each further job | 862 | 543 |

mod clients;
mod counter;
mod own_process;
#[path = "../steps/saga.rs"]
mod saga;
mod workloads;

use std::process::ExitCode;

use alkstore_benches::table::print_header;
use alkstore_test_postgres::{PostgresServer, ServerOptions, Stop};
use clap::{Parser, Subcommand, ValueEnum as _};

use counter::Counter;
use workloads::Workload;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Counts the instructions that Postgres executes per job.
#[derive(Parser)]
struct Arguments {
    /// The workloads to run (default: all).
    workloads: Vec<Workload>,
    #[command(subcommand)]
    command: Option<Command>,
    /// Passed by `cargo bench`.
    #[arg(long = "bench", hide = true, global = true)]
    _bench: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Counts the application's instructions instead, with a static and a boxed store.
    Client,
    #[command(hide = true)]
    Calls(own_process::Calls),
}

#[tokio::main(worker_threads = 2)]
#[allow(clippy::print_stderr, reason = "this is a command-line program")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let workloads = match arguments.workloads.as_slice() {
        [] => Workload::value_variants(),
        selected => selected,
    };
    let result = match (counter::require_valgrind(), &arguments.command) {
        (Err(error), _) => Err(error),
        (Ok(()), None) => run(workloads).await,
        (Ok(()), Some(Command::Client)) => own_process::measure().await,
        (Ok(()), Some(Command::Calls(calls))) => calls.make().await,
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run(workloads: &[Workload]) -> Result {
    // Autovacuum would invalidate cached plans at unpredictable times.
    let server = PostgresServer::start(&ServerOptions::new().setting("autovacuum", "off"));
    let version = server.version();

    // Migrations and backlogs come first, while the server still runs at full speed.
    let mut databases = Vec::new();
    for workload in workloads {
        let database = server.create_database();
        workload.prepare(&database).await?;
        databases.push(database);
    }

    let counter = Counter::attach(&server).await?;
    print_header(
        &format!("Postgres {version}: thousands of server instructions per job"),
        &["workload", "median", "lowest", "highest"],
    );
    for (workload, database) in workloads.iter().zip(&databases) {
        workload.measure(&database.url(), &counter).await?;
    }
    // Saves dropping each database under callgrind.
    server.stop(Stop::Immediate);
    Ok(())
}
