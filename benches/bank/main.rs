//! A bank that uses every mechanism under seeded faults, and an audit of its books.
//!
//! This process injects the faults and keeps the journal. Its children are the clients.
//! `docs/reliability.md` describes the faults and the checks.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the program prints a report"
)]

mod audit;
mod bank;
mod books;
mod client;
mod disk;
mod faults;
mod fleet;
mod handlers;
mod journal;
mod load;
mod operator;
mod outage;
mod provider;
mod resources;
mod run;
mod saga;
mod servers;
mod teller;

use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs a bank on a temporary database under faults. Exits with 1 if the audit fails, and with 2
/// if the run does.
#[derive(Debug, Clone, Parser, Serialize, Deserialize)]
struct Arguments {
    engine: EngineName,
    /// Minimum time with faults. Each kind of fault occurs at least once.
    #[arg(long, default_value_t = 60)]
    seconds: u32,
    /// Seed of the faults and the transfers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Brings in as much business as the workers can do.
    #[arg(long)]
    loaded: bool,
    /// Adds freezes and silent partitions of 30 seconds or more to each round of faults.
    #[arg(long)]
    long_faults: bool,
    /// Mean pause between the transfers of a teller, in milliseconds. By default 700, or 10 with --loaded.
    #[arg(long)]
    pause_ms: Option<u64>,
    /// Bugs to plant, which the audit must find.
    #[arg(long, value_delimiter = ',')]
    plant: Vec<Plant>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum, Serialize, Deserialize)]
enum EngineName {
    Sqlite,
    Postgres,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum, Serialize, Deserialize)]
enum Plant {
    /// Acknowledges transfers that were never written.
    FalseAck,
    /// Enqueues each fee twice.
    DoubleJob,
    /// Leaves out the messages of the outbox.
    NoMessage,
    /// Keeps the money of purchases that are rolled back.
    NoCompensation,
    /// Ships before the point of no return.
    EarlyShipment,
    /// Sets no limit, rate or group limit.
    NoPolicy,
    /// Gives each caller a lock of its own.
    NoLock,
    /// Runs SQLite with Normal where the audit expects Full.
    NoSync,
}

fn main() -> ExitCode {
    let findings = match std::env::var(client::VARIABLE) {
        Ok(config) => client::main(&config).map(|()| audit::Findings::default()),
        Err(_) => run::run(&Arguments::parse()),
    };
    match findings {
        Ok(findings) => ExitCode::from(u8::from(!findings.is_empty())),
        Err(error) => {
            eprintln!("the run failed: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime
        .worker_threads(2)
        .enable_all()
        .build()?
        .block_on(work)
}
