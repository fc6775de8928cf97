//! The time and memory that a bulk cancel takes, and its effect on another queue.
//!
//! The cancel runs in a child process, as it would from the CLI, so its peak memory includes
//! neither the seeding nor the worker. It doesn't include the Postgres server either.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use alkstore::{BoxedStore, JobState, QueueOpts, SECOND, StopToken};
use alkstore_benches::table::{micros, millis, print_header, print_row, quantile};
use alkstore_test_postgres::PostgresServer;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::fixture::{Backlog, Fixture, QUEUE, open};

/// The environment variable that makes this program the child, and names its database.
pub(crate) const CHILD_URL: &str = "ALKSTORE_BENCH_CANCEL_URL";
/// The pause between the other queue's jobs, which keeps their load small.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct Report {
    cancelled: u64,
    time: Duration,
    peak_kib: Option<u64>,
}

pub(crate) async fn compare(
    engine: &str,
    server: Option<&PostgresServer>,
    backlog: Backlog,
    jobs: usize,
) -> Result {
    let kind = match backlog {
        Backlog::Jobs | Backlog::Groups(_) | Backlog::History => "jobs",
        Backlog::Workflows => "workflows",
    };
    print_header(
        &format!("{engine}: cancelling {kind}, and another queue's latency from send to handler"),
        &[
            kind,
            "seconds",
            "µs each",
            "peak KiB",
            "other jobs",
            "median before, ms",
            "median, ms",
            "p99, ms",
            "max, ms",
        ],
    );
    for jobs in [jobs / 10, jobs] {
        let fixture = Fixture::new(server, backlog, jobs).await?;
        measure(&fixture, jobs.try_into()?).await?;
        fixture.store.close().await;
    }
    Ok(())
}

async fn measure(fixture: &Fixture<'_>, jobs: u32) -> Result {
    let started = Instant::now();
    let mut before = latencies_until(&fixture.store, || started.elapsed() > SECOND).await?;

    let mut command = Command::new(std::env::current_exe()?);
    command
        .env(CHILD_URL, &fixture.url)
        .stderr(Stdio::inherit());
    let child = tokio::task::spawn_blocking(move || command.output());
    let mut during = latencies_until(&fixture.store, || child.is_finished()).await?;
    let output = child.await??;
    assert!(output.status.success(), "the cancel failed");
    let report: Report = serde_json::from_slice(&output.stdout)?;
    assert_eq!(report.cancelled, u64::from(jobs));
    let queue = fixture.store.queue(QUEUE, QueueOpts::default())?;
    assert!(
        queue
            .jobs(JobState::Pending, None, 1)
            .await?
            .jobs
            .is_empty()
    );

    print_row(&[
        jobs.to_string(),
        format!("{:.2}", report.time.as_secs_f64()),
        micros(report.time / jobs),
        report.peak_kib.map_or("–".into(), |kib| kib.to_string()),
        during.len().to_string(),
        millis(quantile(&mut before, 0.5)),
        millis(quantile(&mut during, 0.5)),
        millis(quantile(&mut during, 0.99)),
        millis(quantile(&mut during, 1.0)),
    ]);
    Ok(())
}

/// Runs one job at a time in another queue. A stall delays only one of these jobs, so it shows in
/// the maximum and the number of jobs rather than in the median.
async fn latencies_until(store: &BoxedStore, is_over: impl Fn() -> bool) -> Result<Vec<Duration>> {
    let mail = store.queue("mail", QueueOpts::default())?.typed::<()>();
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let worker = store
        .worker("w", arrived)
        .handle(mail.slots(8), async |attempt, ()| {
            Ok(attempt.state.send(Instant::now())?)
        });
    let stop = StopToken::new();
    let working = tokio::spawn(worker.run(stop.clone()));
    let mut latencies = Vec::new();
    while !is_over() {
        tokio::time::sleep(PAUSE).await;
        let sent = Instant::now();
        mail.job(&()).send().await?;
        latencies.push(arrivals.recv().await.ok_or("the worker has stopped")? - sent);
    }
    stop.cancel();
    working.await??;
    Ok(latencies)
}

/// Cancels the backlog and writes a [`Report`] to standard output.
pub(crate) async fn run_child(url: &str) -> Result {
    let store = open(url).await?;
    let queue = store.queue(QUEUE, QueueOpts::default())?;
    let started = Instant::now();
    let counts = queue.cancel_where(|_| true).run().await?;
    let report = Report {
        cancelled: counts.cancelled,
        time: started.elapsed(),
        peak_kib: peak_kib(),
    };
    store.close().await;
    Ok(serde_json::to_writer(std::io::stdout(), &report)?)
}

/// Returns this process's peak resident memory. Only works on Linux.
fn peak_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, rest) = status.split_once("VmHWM:")?;
    rest.split_whitespace().next()?.parse().ok()
}
