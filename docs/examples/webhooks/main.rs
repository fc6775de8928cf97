//! A webhook service from end to end, with everything in one database.
//!
//! ```text
//! cargo run --release -p alkstore-examples --bin webhooks [-- FILE] [--store URL]
//! ```
//!
//! One transaction for each delivery writes the business row, a job, an event and a message in an
//! outbox. A repeated delivery violates the primary key of the business row, and the whole transaction
//! rolls back. One worker runs the jobs, of which some fail and one is abandoned, processes the events,
//! sends the messages and fires a schedule. Beside it, two owners compete for a lock. At the end the
//! program counts all results and checks that none is missing.
//!
//! A killed run continues where it was when it is started again. The store is a path or a URL, of
//! SQLite or Postgres, and any number of processes may share it.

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

/// Deliveries of a run without a file.
const SAMPLE: &str = include_str!("sample.ndjson");

/// Any error. The program only prints it.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    match webhooks().await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("webhooks: {error}");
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
    println!("database: {}", without_password(&arguments.store));
    let store = open(&arguments.store).await?;
    business::create_tables(&store).await?;
    let counters = run::run(&store, input.lines()).await?;
    let report = report::Report::read(&store, &counters).await?;
    store.close().await;
    println!("{report}");
    Ok(report.is_complete())
}

/// Reads a text in UTF-8 or UTF-16, with any line breaks and without its byte order mark.
fn read(file: &Path) -> std::io::Result<String> {
    let decoded = encoding_rs_io::DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(std::fs::File::open(file)?);
    let text = std::io::read_to_string(decoded)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Opens the database with the engine for its URL.
async fn open(target: &str) -> alkstore::Result<BoxedStore> {
    let drivers = Drivers::new().with::<Sqlite>().with::<Postgres>();
    drivers.open(target).await
}

/// Processes webhook deliveries with every mechanism of the library, and counts the results.
#[derive(clap::Parser)]
struct Arguments {
    /// Deliveries, one JSON object a line with `delivery`, `event` and `payload`; a sample by
    /// default.
    file: Option<PathBuf>,
    /// URL or path of the database.
    #[arg(long, value_name = "URL", default_value = "webhooks.db")]
    store: String,
}

/// Returns a URL without its credentials.
fn without_password(url: &str) -> String {
    match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, host))) => format!("{scheme}://…@{host}"),
        _ => url.to_owned(),
    }
}
