//! riverqueue, graphile_worker and pgmq on Postgres.

#![forbid(unsafe_code)]

mod graphile;
mod pgmq;
mod river;

use transactions_harness::{Arguments, Result, run};

/// Size of a pool: a connection for each task or slot, and some for the worker.
const CONNECTIONS: u32 = 12;

fn main() -> Result<()> {
    let arguments = Arguments::from_command_line()?;
    match arguments.library.as_str() {
        "riverqueue" => run::<river::River>(&arguments),
        "graphile_worker" => run::<graphile::Graphile>(&arguments),
        "pgmq" => run::<pgmq::Pgmq>(&arguments),
        other => Err(format!("unknown library {other}").into()),
    }
}
