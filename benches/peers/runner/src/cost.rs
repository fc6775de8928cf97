//! The cost of a job from its enqueue until it is done: bytes written to files, bytes of the
//! write-ahead log, and round trips to the server.

use std::fs;
use std::ops::Sub;

use alkstore_test_postgres::{Database, PostgresServer, Proxy};
use serde_json::json;

use crate::Result;
use crate::case::Case;
use crate::measure::{self, Measurement};
use crate::peers::{Engine, Peer};

/// Number of jobs of a first run. Its cost is subtracted, because it includes the schema.
const FIRST_JOBS: usize = 500;

/// Counters of everything that a store has caused.
#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    /// Bytes that were written to files.
    written: u64,
    /// Bytes of the server's write-ahead log.
    wal: u64,
    round_trips: u64,
}

impl Sub for Counters {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            written: self.written.saturating_sub(earlier.written),
            wal: self.wal.saturating_sub(earlier.wal),
            round_trips: self.round_trips.saturating_sub(earlier.round_trips),
        }
    }
}

/// Measures the cost of each job as the difference of two runs.
pub(crate) fn measure(
    peer: &Peer,
    engine: Engine,
    case: &Case,
    server: Option<&PostgresServer>,
) -> Result<Measurement> {
    let run = |operations| {
        let case = case.with_operations(operations);
        match engine {
            Engine::Sqlite => run_on_file(peer, &case),
            Engine::Postgres => run_on_server(peer, &case, server.ok_or("there is no server")?),
        }
    };
    let (_, first) = run(FIRST_JOBS)?;
    let (mut measurement, all) = run(FIRST_JOBS + case.operations)?;
    let cost = all - first;
    #[expect(clippy::cast_precision_loss, reason = "the numbers are below 2^52")]
    let per_job = |total: u64| total as f64 / case.operations as f64;
    measurement.value = per_job(cost.written);
    measurement.output["written_bytes"] = json!(measurement.value);
    if engine == Engine::Postgres {
        measurement.output["wal_bytes"] = json!(per_job(cost.wal));
        measurement.output["round_trips"] = json!(per_job(cost.round_trips));
    }
    Ok(measurement)
}

fn run_on_file(peer: &Peer, case: &Case) -> Result<(Measurement, Counters)> {
    // The counters of this process include those of child processes that have ended.
    let before = written("self")?;
    let measurement = measure::run_on_file(peer, case)?;
    let counters = Counters {
        written: written("self")?.saturating_sub(before),
        ..Counters::default()
    };
    Ok((measurement, counters))
}

fn run_on_server(
    peer: &Peer,
    case: &Case,
    server: &PostgresServer,
) -> Result<(Measurement, Counters)> {
    let database = server.create_database();
    let proxy = Proxy::to(server.address());
    let (port, name) = (proxy.port(), database.name());
    let before = counters(&database, &proxy)?;
    let url = format!("postgres://postgres@127.0.0.1:{port}/{name}");
    let measurement = measure::run(peer, case, &url, None)?;
    Ok((measurement, counters(&database, &proxy)? - before))
}

/// Reads the counters after all changes are in the files.
fn counters(database: &Database<'_>, proxy: &Proxy) -> Result<Counters> {
    database.try_sql("CHECKPOINT")?;
    let wal = database.try_sql("SELECT (pg_current_wal_lsn() - '0/0')::bigint")?;
    let server = measure::server_pid(database)?;
    let mut total = written(&server)?;
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let process = name.to_string_lossy();
        if parent(&process).as_ref() == Some(&server) {
            // A process that has ended in the meantime counts for its parent.
            total += written(&process).unwrap_or(0);
        }
    }
    Ok(Counters {
        written: total,
        wal: wal.parse()?,
        round_trips: proxy.round_trips(),
    })
}

/// Returns the number of bytes that a process has written.
fn written(process: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/io"))?;
    let written = text.lines().find_map(|line| line.strip_prefix("wchar: "));
    Ok(written.ok_or("the kernel does not count bytes")?.parse()?)
}

/// Returns the id of a process's parent.
fn parent(process: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let parent = text.lines().find_map(|line| line.strip_prefix("PPid:"));
    parent.map(|parent| parent.trim().to_owned())
}
