//! A webhook service from end to end, with everything in one database.
//!
//! ```text
//! cargo run --release -p alkstore-examples --bin webhooks [-- FILE] [--store URL]
//! ```
//!
//! Each delivery is ingested in one transaction that writes an application row, a job, an event and
//! an outbox message. A duplicate delivery violates the row's primary key, which rolls back all
//! four.
//!
//! A worker runs the jobs, consumes the events, sends the messages and fires a schedule. Some jobs
//! fail on purpose, and one is abandoned to simulate a crash. Meanwhile, two tasks compete for a
//! lock. Finally, the program checks that no work was lost.
//!
//! If you kill the program and restart it, it picks up where it left off. `--store` takes a SQLite
//! path or URL, or a Postgres URL. Any number of processes can share the database.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the program shows its result"
)]

mod business;
mod ingest;
mod report;
mod run;
mod workers;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use alkstore::{BoxedStore, Drivers};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use clap::Parser as _;

/// The deliveries to use when no file is given.
const SAMPLE: &str = include_str!("sample.ndjson");

/// Any error. The program only prints it.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    match webhooks().await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("webhooks: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn webhooks() -> Result<bool, BoxError> {
    let arguments = Arguments::parse();
    let input = match &arguments.file {
        Some(file) => {
            read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?
        }
        None => SAMPLE.to_owned(),
    };
    ingest::check_format(&input).map_err(|reason| format!("cannot use the file: {reason}"))?;
    println!(
        "database: {}",
        alkstore::engine::without_login(&arguments.store)
    );
    let store = open(&arguments.store).await?;
    business::create_tables(&store).await?;
    let counters = run::run(&store, input.lines()).await?;
    let report = report::Report::read(&store, &counters).await?;
    store.close().await;
    println!("{report}");
    Ok(report.is_complete())
}

/// Reads a UTF-8 or UTF-16 file, removing any byte order mark.
fn read(file: &Path) -> std::io::Result<String> {
    let decoded = encoding_rs_io::DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(std::fs::File::open(file)?);
    std::io::read_to_string(decoded)
}

/// Opens the database with the engine for its URL.
async fn open(target: &str) -> alkstore::Result<BoxedStore> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    drivers.open(target).await
}

/// Process webhook deliveries using jobs, streams, an outbox, schedules and locks.
#[derive(clap::Parser)]
struct Arguments {
    /// JSON Lines file with `delivery`, `event` and `payload` fields; defaults to a built-in
    /// sample.
    file: Option<PathBuf>,
    /// URL or path of the database.
    #[arg(long, value_name = "URL", default_value = "webhooks.db")]
    store: String,
}
