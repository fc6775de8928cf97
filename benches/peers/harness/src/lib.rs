//! The workloads of the comparison benchmarks, the same for every peer.
//!
//! A peer is a program that measures one library. It implements [`Peer`] and [`Caller`], and calls
//! [`main`]. The harness decides how often an operation runs, in how many tasks, and what is timed.
//!
//! - `peer <workload> --store <path or URL> --n <operations>` measures a workload and prints one
//!   line of JSON. `--help` lists further options.
//! - `peer workloads [sqlite|postgres]` lists the workloads that the peer supports on an engine,
//!   one per line, and `full` if it supports `--durability full`.
//! - `peer listen --store <path or URL>` prints the time of each wake.
//! - `peer work --store <path or URL> --slots <n>` is a worker process of the `trickle` workload.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

mod arguments;
mod cpu;
mod drain;
mod drive;
mod half_load;
mod handler;
mod idle;
mod pace;
mod payload;
mod peer;
mod prefill;
mod reports;
mod statements;
mod trickle;
mod wake;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use serde_json::{Value, json};

use arguments::{Command, Measurement};

pub use arguments::{Arguments, Durability, Engine};
pub use handler::{Handler, Workers};
pub use payload::{payload, payloads};
pub use peer::{Caller, Peer};
pub use reports::WakeReporter;
pub use serde_json::Value as Json;
pub use workload::{Unclaimable, Workload};

/// A payload of about 100 bytes, the size of a small job or event.
pub const PAYLOAD: &str = "a payload of about one hundred bytes, as jobs and events have that carry \
                           an id and a few words";

/// Creates the application's table for `enqueue_with_row`.
pub const CREATE_ROWS: &str = "CREATE TABLE business (v int)";

/// Inserts the application's row.
pub const INSERT_ROW: &str = "INSERT INTO business (v) VALUES (1)";

/// Counts the application's rows.
pub const COUNT_ROWS: &str = "SELECT count(*) FROM business";

/// Number of jobs that `enqueue_batch` commits at once, and of events that `read_since` reads.
pub const BATCH: usize = 1000;

/// Number of jobs that `claim_batch_ack` claims at once.
pub const CLAIM_BATCH: usize = 100;

/// Any error. The harness only prints it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A result with any error.
pub type Result<T, E = BoxError> = std::result::Result<T, E>;

/// The result of a measurement.
#[derive(Debug)]
struct Outcome {
    operations: usize,
    time: Duration,
    /// Number of flushes during `time`, if they were counted.
    flushes: u64,
    /// Durations of all calls, if they were made at a constant rate.
    calls: Vec<Duration>,
    /// Additional fields of the JSON output.
    fields: Vec<(&'static str, Value)>,
}

impl Outcome {
    fn new(operations: usize, time: Duration) -> Self {
        Self {
            operations,
            time,
            flushes: 0,
            calls: Vec::new(),
            fields: Vec::new(),
        }
    }

    fn with(mut self, name: &'static str, value: Value) -> Self {
        self.fields.push((name, value));
        self
    }
}

/// Runs the peer with the given arguments. Prints an error and exits with status 1 if it fails.
pub fn main<P: Peer>(arguments: Arguments) {
    if let Err(error) = run::<P>(arguments) {
        eprintln!("{}: {error}", P::NAME);
        std::process::exit(1);
    }
}

fn run<P: Peer>(arguments: Arguments) -> Result<()> {
    peer_disk::init()?;
    match arguments.command {
        Some(Command::Workloads { .. }) => {
            list_workloads::<P>();
            Ok(())
        }
        Some(Command::Listen { store, durability }) => block_on_runtime::<P>(async {
            wake::print_wakes(open::<P>(&store, 1, durability).await?).await
        }),
        Some(Command::Work {
            store,
            slots,
            durability,
        }) => block_on_runtime::<P>(async {
            trickle::work(open::<P>(&store, slots, durability).await?, slots).await
        }),
        None => {
            let measurement = arguments.measurement.ok_or("a workload is required")?;
            let workload = measurement.workload;
            if !workload.is_supported_by::<P>() {
                return Err(format!("the workload {workload} is not supported").into());
            }
            if let Some(bytes) = measurement.object_bytes {
                if !P::SUPPORTS_OBJECTS {
                    return Err("this program only sends the plain payload".into());
                }
                payload::use_objects(bytes);
            }
            block_on_runtime::<P>(async {
                let (tasks, durability) = (measurement.tasks, measurement.durability);
                let peer = open::<P>(&measurement.store, tasks, durability).await?;
                let outcome = measure(peer, &measurement).await?;
                println!("{}", json_line::<P>(&measurement, &outcome));
                Ok(())
            })
        }
    }
}

fn list_workloads<P: Peer>() {
    for workload in Workload::ALL {
        if workload.is_supported_by::<P>() {
            println!("{workload}");
        }
    }
    if P::SUPPORTS_FULL_DURABILITY {
        println!("full");
    }
}

/// Runs a future on a runtime with two threads, so that results of different machines compare.
fn block_on_runtime<P: Peer>(work: impl Future<Output = Result<()>>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    {
        // A blocking peer runs on threads of its own, but its library may spawn tasks.
        let _guard = runtime.enter();
        if P::IS_BLOCKING {
            block_on(work)?;
        } else {
            runtime.block_on(work)?;
        }
    }
    // A normal shutdown would wait for blocking tasks of the library.
    runtime.shutdown_background();
    Ok(())
}

async fn open<P: Peer>(store: &str, tasks: usize, durability: Durability) -> Result<P> {
    match (Engine::of_store(store), durability) {
        (Engine::Sqlite, Durability::Full) => P::open_full(store, tasks).await,
        _ => P::open(store, tasks).await,
    }
}

async fn measure<P: Peer>(peer: P, measurement: &Measurement) -> Result<Outcome> {
    let peer = Arc::new(peer);
    match measurement.workload {
        Workload::WakeOtherProcess => wake::other_process(&peer, measurement).await,
        Workload::Trickle => trickle::measure(&*peer, measurement).await,
        Workload::Idle | Workload::WorkerIdle => idle::measure(&peer, measurement).await,
        Workload::EnqueueAtHalfLoad => {
            half_load::measure(&*peer, measurement, Workload::Enqueue).await
        }
        Workload::ClaimAtHalfLoad => {
            half_load::measure(&*peer, measurement, Workload::ClaimAck).await
        }
        Workload::EnqueueWithRow => drive::measure_with_rows(&*peer, measurement).await,
        workload if drain::is_needed::<P>(workload) => drain::measure(&peer, measurement).await,
        _ => drive::measure(&*peer, measurement, None).await,
    }
}

/// Formats an outcome as it is printed.
fn json_line<P: Peer>(measurement: &Measurement, outcome: &Outcome) -> Value {
    let seconds = outcome.time.as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "the number is below 2^52")]
    let per_second = outcome.operations as f64 / seconds;
    let engine = Engine::of_store(&measurement.store);
    let mut line = json!({
        "peer": P::NAME,
        "version": P::VERSION,
        "engine": engine.name(),
        "workload": measurement.workload.name(),
        "tasks": measurement.tasks,
        "operations": outcome.operations,
        "seconds": seconds,
        "per_second": per_second,
        "durability": P::settings(engine, measurement.durability),
    });
    if measurement.workload.is_measured_per_call() {
        line["ms_per_call"] = (1000.0 / per_second).into();
    }
    if outcome.flushes > 0 {
        line["flushes_per_operation"] = (outcome.flushes as f64 / outcome.operations as f64).into();
    }
    for (name, value) in &outcome.fields {
        line[*name] = value.clone();
    }
    line
}
