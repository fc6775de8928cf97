//! A bank that uses every mechanism under seeded faults, and an audit of its books.
//!
//! This process injects the faults and keeps the journal. Its children are the clients.
//! `docs/reliability.md` describes the faults and the checks.
//!
//! # The saga
//!
//! Clients make card purchases. Each is a workflow that stores a refund with `add_compensation`,
//! charges the payer, authorizes the purchase with `try_step` and waits for a confirmation signal.
//! It then ships in `point_of_no_return`, which pays the payee. Some purchases are declined, some
//! can't be delivered, and some get a `request_cancel` instead of the confirmation. Every run
//! includes each kind. A workflow has only one or two attempts, so many die while they owe a
//! refund.
//!
//! A simulated provider makes the charges and shipments in its own transactions, and loses one
//! reply in five. It ignores a repeated step key. It also refuses to charge a key that was already
//! compensated, because a frozen process can send its charge after the refund. It doesn't stop a
//! refunded purchase from shipping, or a shipped one from being refunded.
//!
//! Meanwhile, an operator requeues dead workflows or restarts them from a random step. Half of the
//! purchases may also be cancelled, deleted or purged at any time, and the others are only purged
//! after a rollback. The operator never purges a workflow that is in doubt, which means that its
//! shipment has begun but isn't stored as complete. The report counts the operator's actions and
//! the rollbacks.
//!
//! Each new client process runs the next of four versions of the handler: the original, one with a
//! fraud check that fails permanently, one with an extra sleep, and one that returns `Ok` after the
//! charge. No version ships outside `point_of_no_return`. After the last fault, all clients return
//! to the original, so that every workflow can finish.
//!
//! # Testing the audit
//!
//! Plant a bug with `sqlite --seconds 20 --plant NAME`:
//!
//! | Name | The audit reports |
//! |---|---|
//! | `false-ack` | a lost acknowledged operation |
//! | `no-sync` | the same, and a message, job or event that was handed out and then lost |
//! | `double-job` | a duplicate effect |
//! | `no-message` | a missing message |
//! | `no-compensation` | an unsettled saga, and balances that don't add up |
//! | `early-shipment` | a shipped purchase that was rolled back |
//! | `no-policy` | the concurrency, group and rate limits exceeded, and an account out of order |
//! | `no-lock` | a lock with two holders |

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the program prints a report"
)]

#[cfg(unix)]
mod audit;
#[cfg(unix)]
mod bank;
#[cfg(unix)]
mod books;
#[cfg(unix)]
mod client;
#[cfg(unix)]
mod disk;
#[cfg(unix)]
mod faults;
#[cfg(unix)]
mod fleet;
#[cfg(unix)]
mod handlers;
#[cfg(unix)]
mod journal;
#[cfg(unix)]
mod lag;
#[cfg(unix)]
mod load;
#[cfg(unix)]
mod operator;
#[cfg(unix)]
mod outage;
#[cfg(unix)]
mod provider;
#[cfg(unix)]
mod resources;
#[cfg(unix)]
mod run;
#[cfg(unix)]
mod saga;
#[cfg(unix)]
mod servers;
#[cfg(unix)]
mod teller;

use std::process::ExitCode;

#[cfg(unix)]
use clap::{Parser, ValueEnum};
#[cfg(unix)]
use serde::{Deserialize, Serialize};

#[cfg(unix)]
type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs a bank on a temporary database under faults. Exits with 1 if the audit fails, and with 2
/// if the run does.
#[cfg(unix)]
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
    /// Injects only these faults.
    #[arg(long, value_delimiter = ',')]
    only: Vec<faults::Fault>,
    /// Mean pause between the transfers of a teller, in milliseconds. By default 700, or 10 with --loaded.
    #[arg(long)]
    pause_ms: Option<u64>,
    /// Bugs to plant, which the audit must find.
    #[arg(long, value_delimiter = ',')]
    plant: Vec<Plant>,
}

#[cfg(unix)]
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum, Serialize, Deserialize)]
enum EngineName {
    Sqlite,
    Postgres,
}

#[cfg(unix)]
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
    /// Runs SQLite with Normal where the audit expects the default.
    NoSync,
}

#[cfg(unix)]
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

#[cfg(not(unix))]
fn main() -> ExitCode {
    eprintln!("the bank needs Unix, because it injects faults with signals");
    ExitCode::from(2)
}

#[cfg(unix)]
fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime
        .worker_threads(2)
        .enable_all()
        .build()?
        .block_on(work)
}
