//! The transaction workloads, the same for every library.
//!
//! The runner starts a program as `PROGRAM LIBRARY STEP WORKLOAD STORE TASKS BACKLOG SECONDS`:
//!
//! - `prepare` creates the tables and the backlog.
//! - `measure` prints `ready` and waits for a line of input, so that several processes start
//!   together. Then it prints the result, the measured seconds and the number of all operations,
//!   followed by the operations, the flushes and the seconds of flushing in the measured time.
//! - `verify` reads a number of operations, and fails unless the database shows exactly these.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

mod arguments;
mod latency;
mod library;
pub mod progress;
mod rate;
mod verify;
mod workload;

use std::time::{Duration, Instant};

use peer_disk::Flushes;

pub use arguments::Arguments;
pub use library::Library;
pub use rate::warm_up;
pub use workload::{Kind, Workload};

/// Statement that creates the application's table.
pub const CREATE_ROWS: &str = "CREATE TABLE business (v int)";
/// Statement that inserts the application's row.
pub const INSERT_ROW: &str = "INSERT INTO business (v) VALUES (1)";
/// Statement that counts the application's rows.
pub const COUNT_ROWS: &str = "SELECT count(*) FROM business";
/// Number of jobs or events that [`Library::fill`] adds.
pub const FILL: usize = 1000;
/// Number of groups in a grouped backlog.
pub const GROUPS: usize = 1000;
/// Number of jobs in a group.
pub const GROUP_SIZE: usize = 200;
/// Number of steps in a workflow.
pub const STEPS: usize = 5;

/// Time limit of a step, in addition to its measured time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A result with any error. The harness only prints it.
pub type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The start of the measured time.
struct Window {
    start: Instant,
    operations: usize,
    flushes: Flushes,
}

/// What happened during the measured time.
struct Totals {
    time: Duration,
    operations: usize,
    flushes: Flushes,
}

impl Window {
    fn open() -> Self {
        Self {
            start: Instant::now(),
            operations: progress::count(),
            flushes: Flushes::so_far(),
        }
    }

    fn close(self) -> Totals {
        Totals {
            time: self.start.elapsed(),
            operations: progress::count() - self.operations,
            flushes: self.flushes.since(),
        }
    }
}

/// Runs one step with a library, on a runtime with two threads.
pub fn run<L: Library>(arguments: &Arguments) -> Result<()> {
    peer_disk::init()?;
    let limit = TIMEOUT + arguments.time * 2;
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("no result after {limit:?}");
        std::process::exit(1);
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let result = runtime.block_on(step::<L>(arguments));
    runtime.shutdown_background();
    result
}

async fn step<L: Library>(arguments: &Arguments) -> Result<()> {
    let library: &L = Box::leak(Box::new(L::open(&arguments.store).await?));
    let workload = arguments.workload;
    match arguments.step.as_str() {
        "prepare" => {
            library.create().await?;
            for _ in 0..arguments.backlog / FILL {
                library.fill(workload).await?;
            }
        }
        "measure" => {
            let (value, totals) = match workload.kind() {
                Kind::Writes => rate::of_writers(library, arguments).await?,
                Kind::Jobs | Kind::TxJobs | Kind::Events | Kind::Reads => {
                    rate::of_worker(library, arguments).await?
                }
                Kind::Latency => latency::measure(library, arguments).await?,
            };
            println!(
                "{value} {} {} {} {} {}",
                totals.time.as_secs_f64(),
                progress::count(),
                totals.operations,
                totals.flushes.count,
                totals.flushes.time.as_secs_f64(),
            );
        }
        "verify" => verify::counts(library, arguments, read_line()?.parse()?).await?,
        latency::WORKER_STEP => latency::work(library, arguments).await?,
        other => return Err(format!("unknown step {other}").into()),
    }
    Ok(())
}

/// Blocks until the runner starts all processes of a measurement.
fn wait_for_start() -> Result<()> {
    println!("ready");
    read_line().map(drop)
}

fn read_line() -> Result<String> {
    Ok(std::io::stdin()
        .lines()
        .next()
        .transpose()?
        .unwrap_or_default())
}
