//! Runs one measurement.

use std::fs::File;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use alkstore_test_postgres::{Database, PostgresServer};
use serde_json::Value;

use crate::Result;
use crate::case::{Case, Metric};
use crate::peers::{Engine, Peer};

/// Time limit of one measurement, in addition to its measured time.
const TIMEOUT: Duration = Duration::from_mins(1);

/// The result of one measurement.
#[derive(Debug, Clone)]
pub(crate) struct Measurement {
    /// Value in the unit of the case.
    pub(crate) value: f64,
    /// Complete output of the peer.
    pub(crate) output: Value,
}

/// Measures a case with a peer, on a new database that is deleted afterwards.
pub(crate) fn measure(
    peer: &Peer,
    engine: Engine,
    case: &Case,
    server: Option<&PostgresServer>,
) -> Result<Measurement> {
    match engine {
        Engine::Sqlite => run_on_file(peer, case),
        Engine::Postgres => {
            let database = server.ok_or("there is no server")?.create_database();
            let measured = run(peer, case, &database.url(), Some(&server_pid(&database)?));
            // Writes remaining changes to disk now, so that they do not slow down the next
            // measurement.
            database.try_sql("CHECKPOINT")?;
            measured
        }
    }
}

/// Returns the id of the server's main process.
fn server_pid(database: &Database<'_>) -> Result<String> {
    let file = database.try_sql("SELECT pg_read_file('postmaster.pid')")?;
    Ok(file
        .lines()
        .next()
        .ok_or("the server has no process id")?
        .to_owned())
}

/// Runs the peer's program on a new SQLite file.
fn run_on_file(peer: &Peer, case: &Case) -> Result<Measurement> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("peer.db");
    let file = file
        .to_str()
        .ok_or("the path of the temporary folder is not UTF-8")?;
    run(peer, case, file, None)
}

/// Runs the peer's program and reads its output.
fn run(peer: &Peer, case: &Case, store: &str, server_pid: Option<&str>) -> Result<Measurement> {
    let folder = tempfile::tempdir()?;
    let (out, err) = (folder.path().join("out"), folder.path().join("err"));
    let mut command = peer.command();
    case.disk.select_for(&mut command);
    command
        .args([case.workload, "--store", store])
        .args(["--n", &case.operations.to_string()])
        .args(["--tasks", &case.tasks.to_string()])
        .args(["--processes", &case.processes.to_string()])
        .args(["--per-second", &case.per_second.to_string()])
        .args((case.is_fleet() && server_pid.is_some()).then_some("--count-statements"))
        .args(server_pid.map(|pid| format!("--server-pid={pid}")))
        .args(
            case.object_bytes
                .map(|bytes| format!("--object-bytes={bytes}")),
        )
        .args(["--behind", &case.behind.to_string()])
        .args(["--seconds", &case.time.as_secs_f64().to_string()])
        .args(["--durability", if case.full { "full" } else { "normal" }])
        .stdin(Stdio::null())
        // A peer with much output would block on a pipe that is not read.
        .stdout(File::create(&out)?)
        .stderr(File::create(&err)?);
    if !wait(&mut command, TIMEOUT + case.time)?.success() {
        let stderr = std::fs::read_to_string(&err)?;
        eprint!("{stderr}");
        return Err(stderr.lines().last().unwrap_or("no error message").into());
    }
    let stdout = std::fs::read_to_string(&out)?;
    let output: Value = serde_json::from_str(stdout.lines().last().unwrap_or_default())?;
    // A stalled worker uses little CPU time, and would otherwise rank first.
    if case.metric == Metric::CpuTime
        && let Some(jobs @ 1..) = output["lost"].as_u64()
    {
        return Err(format!("{jobs} jobs didn't start in time").into());
    }
    let fields: &[&str] = match case.metric {
        Metric::Throughput => &["per_second"],
        Metric::Latency => &["median_ms", "ms_per_call"],
        Metric::Tail => &["p99_ms"],
        Metric::CpuTime => &["server_cpu_ms", "client_cpu_ms"],
        Metric::CpuShare => &["cpu_percent"],
    };
    let value = fields.iter().find_map(|field| output[*field].as_f64());
    let value = value.ok_or("the output has no value")?;
    Ok(Measurement { value, output })
}

/// Runs a command until it exits or times out.
fn wait(command: &mut Command, limit: Duration) -> Result<ExitStatus> {
    let mut child: Child = command.spawn()?;
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if start.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Err(format!("no result after {} s", limit.as_secs()).into());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
