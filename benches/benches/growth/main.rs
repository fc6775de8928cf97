//! Cost of an operation while one quantity grows: queues and streams, tasks, processes, rows,
//! payloads; and on Postgres, dead rows.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench growth -- --only tasks,rows --engine sqlite
//! ```
//!
//! Sections are `queues`, `tasks`, `processes`, `rows`, `payloads`, `snapshot` and `autovacuum`.
//! `--minutes` sets the duration of a run in the last two.

#![allow(deprecated, reason = "they take the same path as their successors")]
#![allow(
    clippy::expect_used,
    clippy::print_stderr,
    clippy::print_stdout,
    missing_docs,
    reason = "a bench prints its results, and panics if it cannot measure"
)]
#![forbid(unsafe_code)]

mod database;
mod processes;
mod sections;
mod vacuum;
mod workload;

use alkstore_benches::Arguments;

use database::EngineKind;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    if let Some(child) = processes::ChildProcess::from_environment() {
        return runtime.block_on(child.run());
    }
    let arguments = Arguments::from_command_line();
    runtime.block_on(measure(&arguments));
}

async fn measure(arguments: &Arguments) {
    if arguments.includes("queues") {
        sections::queues(arguments).await;
    }
    if arguments.includes("tasks") {
        sections::tasks(arguments).await;
    }
    if arguments.includes("processes") {
        processes::processes(arguments).await;
    }
    if arguments.includes("rows") {
        sections::rows(arguments).await;
    }
    if arguments.includes("payloads") {
        sections::payloads(arguments).await;
    }
    if arguments.includes_engine(EngineKind::Postgres.name()) {
        if arguments.includes("snapshot") {
            vacuum::snapshot(arguments).await;
        }
        if arguments.includes("autovacuum") {
            vacuum::autovacuum(arguments).await;
        }
    }
}
