//! The command line of a peer.

use std::num::{NonZeroUsize, ParseIntError};
use std::time::Duration;

use clap::builder::PossibleValue;
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::{Result, Workload};

/// The command line of a peer: a workload to measure, or another command.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "peer",
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) measurement: Option<Measurement>,
}

/// A command that measures nothing.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Command {
    /// List the supported workloads.
    Workloads {
        /// Engine on which they must be supported.
        #[arg(default_value = "sqlite")]
        engine: Engine,
    },
    /// Print the time of each wake, until the standard input ends.
    Listen {
        /// Path or URL of the database.
        #[arg(long)]
        store: String,
        /// Durability of commits.
        #[arg(long, default_value = "full")]
        durability: Durability,
    },
    /// Run a worker process for the `trickle` workload.
    Work {
        /// Path or URL of the database.
        #[arg(long)]
        store: String,
        /// Number of jobs that may run concurrently.
        #[arg(long, value_parser = parse_positive)]
        slots: usize,
        /// Durability of commits.
        #[arg(long, default_value = "full")]
        durability: Durability,
    },
}

/// Parameters of one measurement.
#[derive(Debug, Clone, Args)]
pub(crate) struct Measurement {
    /// Workload to measure.
    pub(crate) workload: Workload,
    /// Path or URL of an empty database.
    #[arg(long)]
    pub(crate) store: String,
    /// Maximum number of operations: jobs, events, calls of `read_since`, or wakes.
    #[arg(long = "n", value_name = "OPERATIONS", value_parser = parse_positive)]
    pub(crate) operations: usize,
    /// Number of concurrent tasks, or of a worker's slots.
    #[arg(long, default_value = "1", value_parser = parse_positive)]
    pub(crate) tasks: usize,
    /// Send JSON objects of about this size instead of a string of 100 bytes.
    #[arg(long, value_name = "BYTES", value_parser = parse_positive)]
    pub(crate) object_bytes: Option<usize>,
    /// Number of worker processes in `trickle`.
    #[arg(long, default_value = "1", value_parser = parse_positive)]
    pub(crate) processes: usize,
    /// Jobs per second in `trickle`.
    #[arg(long, default_value = "50", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) per_second: u32,
    /// Calls per second in `..._at_half_load`, instead of half the library's maximum.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
    /// Count the statements in `trickle`. Needs `psql`, and a server that has loaded `pg_stat_statements`.
    #[arg(long)]
    pub(crate) count_statements: bool,
    /// Process id of the local Postgres server, whose CPU time `trickle` measures.
    #[arg(long, value_name = "PID")]
    pub(crate) server_pid: Option<u32>,
    /// Number of further ready jobs in `claim_with_ready_behind`, or of unclaimable jobs in
    /// `claim_with_..._in_front`.
    #[arg(long, value_name = "JOBS", default_value = "100000")]
    pub(crate) behind: usize,
    /// Maximum measured time, or the duration of `idle` and `worker_idle`.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "10", value_parser = parse_seconds)]
    pub(crate) time: Duration,
    /// Durability of commits on SQLite.
    #[arg(long, default_value = "full")]
    pub(crate) durability: Durability,
}

/// The database that a library runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Engine {
    /// A SQLite file.
    Sqlite,
    /// A Postgres server.
    Postgres,
}

/// The durability of commits on SQLite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// A commit is on disk after the next checkpoint.
    Normal,
    /// A commit is on disk before it returns.
    Full,
}

impl Engine {
    /// Returns the engine for a path or URL.
    #[must_use]
    pub fn of_store(store: &str) -> Self {
        if store.starts_with("postgres") && store.contains("://") {
            Self::Postgres
        } else {
            Self::Sqlite
        }
    }

    /// Name in results.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
        }
    }

    /// Settings for a durability, the same for every peer on this engine.
    #[must_use]
    pub fn durability(self, durability: Durability) -> &'static str {
        match (self, durability) {
            (Self::Sqlite, Durability::Normal) => "WAL, synchronous=NORMAL",
            (Self::Sqlite, Durability::Full) => "WAL, synchronous=FULL",
            (Self::Postgres, _) => "fsync=on, synchronous_commit=on",
        }
    }
}

impl Durability {
    /// Name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Normal => "normal",
            Self::Full => "full",
        }
    }
}

impl ValueEnum for Workload {
    fn value_variants<'a>() -> &'a [Self] {
        Self::ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name()))
    }
}

impl Arguments {
    /// Parses the command line of this process. Prints a message and exits if it is invalid.
    #[must_use]
    pub fn from_command_line() -> Self {
        Self::parse()
    }

    /// Returns the engine of the database, or the one whose workloads are listed.
    #[must_use]
    pub fn engine(&self) -> Engine {
        match (&self.command, &self.measurement) {
            (Some(Command::Workloads { engine }), _) => *engine,
            (Some(Command::Listen { store, .. } | Command::Work { store, .. }), _)
            | (None, Some(Measurement { store, .. })) => Engine::of_store(store),
            (None, None) => Engine::Sqlite,
        }
    }
}

fn parse_positive(text: &str) -> Result<usize, ParseIntError> {
    text.parse().map(NonZeroUsize::get)
}

fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(["peer"].into_iter().chain(line.split_whitespace()))
    }

    #[test]
    fn the_definition_of_the_command_line_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_measurement_is_parsed() {
        let line = "enqueue_batch --store postgres://h/d --n 1500 --tasks 4 --seconds 0.5";
        let arguments = parse(line).unwrap();
        assert_eq!(arguments.engine(), Engine::Postgres);
        let measurement = arguments.measurement.unwrap();
        assert_eq!(measurement.workload, Workload::EnqueueBatch);
        assert_eq!(measurement.operations, 1500);
        assert_eq!(measurement.tasks, 4);
        assert_eq!(measurement.time, Duration::from_millis(500));
        assert_eq!(measurement.durability, Durability::Full);
    }

    #[test]
    fn commands_need_no_workload() {
        let arguments = parse("workloads postgres").unwrap();
        assert_eq!(arguments.engine(), Engine::Postgres);
        let arguments = parse("listen --store file.db --durability normal").unwrap();
        assert_eq!(arguments.engine(), Engine::Sqlite);
        assert!(arguments.measurement.is_none());
    }

    #[test]
    fn every_workload_is_parsed_by_its_name() {
        for workload in Workload::ALL {
            let arguments = parse(&format!("{workload} --store file.db --n 1")).unwrap();
            assert_eq!(arguments.measurement.unwrap().workload, *workload);
        }
    }

    #[test]
    fn an_invalid_command_line_is_an_error() {
        for line in [
            "",
            "fly",
            "listen",
            "workloads mysql",
            "enqueue --n 5",
            "enqueue --store f --n 0",
            "enqueue --store f --n 5 --durability some",
            "enqueue --x",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
