//! apalis on SQLite and Postgres. Its workers pass jobs to a handler.

#![forbid(unsafe_code)]

mod postgres;
mod sqlite;

use apalis::prelude::{BoxDynError, Data};
use futures::{Stream, StreamExt as _, stream};
use peer_harness::{Arguments, Engine, Handler, Workload};

const VERSION: &str = "1.0.0";

/// Supported workloads. Workers fetch batches, but finish each job separately, so there is no
/// `claim_batch_ack`.
const WORKLOADS: &[Workload] = &[
    Workload::Enqueue,
    Workload::EnqueueBatch,
    Workload::EnqueueWithRow,
    Workload::ClaimAck,
    Workload::ClaimWithReadyBehind,
    Workload::Worker,
    Workload::Trickle,
];

/// apalis registers workers by name, so each process needs its own.
fn worker_name() -> String {
    format!("worker-{}", std::process::id())
}

/// Makes the worker poll `wakeups` again after each item. Otherwise apalis can go to sleep without
/// a registered waker, and stall until its next heartbeat.
fn rearmed<S: Stream + Unpin>(mut wakeups: S) -> impl Stream<Item = S::Item> + Unpin {
    stream::poll_fn(move |context| {
        let polled = wakeups.poll_next_unpin(context);
        polled.map(|item| item.inspect(|_| context.waker().wake_by_ref()))
    })
}

async fn handle(payload: String, handler: Data<Handler>) -> Result<(), BoxDynError> {
    handler.report_start(payload);
    handler.run().await;
    Ok(())
}

fn main() {
    let arguments = Arguments::from_command_line();
    match arguments.engine() {
        Engine::Postgres => peer_harness::main::<postgres::Apalis>(arguments),
        Engine::Sqlite => peer_harness::main::<sqlite::Apalis>(arguments),
    }
}
