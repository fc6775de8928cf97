//! How mostly idle worker processes share 25 jobs a second. Arguments select engines (`sqlite`, `postgres`) and
//! workloads (`failing`, `slow`, `empty`).
//!
//! ```sh
//! TMPDIR=/dev/shm cargo bench -p alkstore-benches --bench spread
//! ```
//!
//! With `failing`, the first process fails every job, and jobs get three attempts, a second apart. With
//! `slow`, every job takes 160 ms. The target is that no process takes over 35% of those attempts.
//!
//! # Results
//!
//! One run on two Intel Xeon cores, with Postgres 15:
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | Largest share of `failing` attempts | 32% | 34% |
//! | Largest share of `slow` jobs | 27% | 29% |
//! | Statements per `empty` job, with 1 / 8 / 32 processes | | 3.1 / 5.2 / 12 |
//!
//! The shares vary between runs, so Postgres can miss the 35% target by a few points.

#![allow(
    clippy::print_stdout,
    reason = "worker processes print their results for the parent"
)]

use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{BoxedStore, QueueOpts, SECOND, StopToken, Store};
use alkstore_benches::Arguments;
use alkstore_benches::table::{print_header, print_row};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::{Database, PostgresServer, ServerOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const INTERVAL: Duration = Duration::from_millis(40);

async fn open(url: &str) -> Result<BoxedStore> {
    Ok(if url.starts_with("postgres") {
        Store::<Postgres>::open(url).await?.boxed()
    } else {
        Store::<Sqlite>::open(url).await?.boxed()
    })
}

/// Works until the standard input is closed, then prints the numbers of measured attempts and of deaths.
async fn work(url: &str, workload: &str, number: &str) -> Result<()> {
    let store = open(url).await?;
    let jobs = store.queue("jobs", QueueOpts::default())?.typed::<bool>();
    let (fails, is_slow) = (workload == "failing" && number == "0", workload == "slow");
    let attempts = Arc::new(AtomicU32::new(0));
    let worker = store.worker(&format!("host {number}"), Arc::clone(&attempts));
    let worker = worker.handle(jobs.slots(32), async move |job, is_measured| {
        if is_measured {
            job.state.fetch_add(1, Ordering::Relaxed);
            if fails {
                return Err(Failure::retry_after(SECOND, "this host is broken"));
            } else if is_slow {
                tokio::time::sleep(4 * INTERVAL).await;
            }
        }
        Ok(())
    });
    let stop = StopToken::new();
    let run = worker.run(stop.clone());
    std::thread::spawn(move || {
        std::io::stdin().read_to_end(&mut Vec::new()).ok();
        stop.cancel();
    });
    let dead = run.await?.dead;
    print!("{} {dead}", attempts.load(Ordering::Relaxed));
    Ok(())
}

fn spawn(url: &str, workload: &str, number: u32) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["worker", url, workload, &number.to_string()]);
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    Ok(command.spawn()?)
}

async fn measure(
    postgres: Option<Database<'_>>,
    workload: &str,
    processes: u32,
    count: u32,
) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("app.db").display().to_string();
    let url = postgres.as_ref().map_or(file, Database::url);
    let sql = |text: &str| postgres.as_ref().map(|database| database.sql(text));
    let store = open(&url).await?;
    let jobs = store.queue("jobs", QueueOpts::default())?.typed::<bool>();
    let workers = Result::<Vec<_>>::from_iter((0..processes).map(|n| spawn(&url, workload, n)))?;
    sql("CREATE EXTENSION pg_stat_statements");
    // Quick, healthy jobs come first, so that the workers are standing by when the measurement starts.
    for is_measured in [false, true] {
        sql("SELECT pg_stat_statements_reset()");
        let mut ticks = tokio::time::interval(INTERVAL);
        for _ in 0..count {
            ticks.tick().await;
            jobs.job(&is_measured).send().await?;
        }
    }
    let statements = sql(&format!(
        "SELECT round(sum(calls) / {count}, 1) FROM pg_stat_statements"
    ));
    let (mut attempts, mut dead) = (Vec::new(), 0);
    for worker in workers {
        let output = String::from_utf8(worker.wait_with_output()?.stdout)?;
        let counts = output.split_once(' ').ok_or("a worker failed")?;
        attempts.push(counts.0.parse::<u32>()?);
        dead += counts.1.parse::<u32>()?;
    }
    let total = attempts.iter().sum::<u32>().max(1);
    let share = |count: Option<&u32>| format!("{}%", 100 * count.unwrap_or(&0) / total);
    print_row(&[
        workload.to_owned(),
        processes.to_string(),
        share(attempts.first()),
        share(attempts.iter().max()),
        format!("{dead} of {count}"),
        statements.unwrap_or_default(),
    ]);
    store.close().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    if let [_, role, url, workload, number] = &Vec::from_iter(std::env::args())[..]
        && role == "worker"
    {
        return work(url, workload, number).await;
    }
    let arguments = Arguments::from_command_line();
    let count = arguments.length.pick(5, 125, 400);
    let options = ServerOptions::new()
        .setting("shared_preload_libraries", "pg_stat_statements")
        .setting("max_connections", "400");
    for engine in arguments.selected(&["sqlite", "postgres"]) {
        let server = (engine == "postgres").then(|| PostgresServer::start(&options));
        let columns = [
            "jobs",
            "processes",
            "first's share",
            "largest share",
            "dead",
            "statements per job",
        ];
        print_header(engine, &columns);
        for workload in arguments.selected(&["failing", "slow", "empty"]) {
            let counts_statements = workload == "empty" && server.is_some();
            let sizes: &[u32] = if counts_statements { &[1, 8, 32] } else { &[4] };
            for &processes in sizes {
                let database = server.as_ref().map(PostgresServer::create_database);
                measure(database, workload, processes, count).await?;
            }
        }
    }
    Ok(())
}
