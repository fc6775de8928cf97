//! The sources that the guide teaches.

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{TypedQueue, TypedStream};
use transactions_harness::{Result, STEPS, Workload, progress};

use crate::ours::{Business, CONSUMERS};
use crate::{BATCH, SET};

/// Number of jobs in the commit of a handler of batches.
const JOBS: usize = 100;

pub(crate) fn register<E: Business>(
    worker: Worker<E, ()>,
    queue: &TypedQueue<E, u8>,
    stream: &TypedStream<E, u8>,
    workload: Workload,
    slots: usize,
) -> Result<Worker<E, ()>> {
    let (jobs, events) = (queue.slots(slots), stream.consumer(CONSUMERS[0]));
    Ok(match workload {
        Workload::QueueTx | Workload::QueueTxInterleaved => {
            worker.handle_tx(jobs, async |tx, _, _| E::insert_rows(tx, 1).await)
        }
        Workload::QueueTxShared => worker.handle_tx(jobs.per_commit(10), async |tx, _, _| {
            E::insert_rows(tx, 1).await
        }),
        Workload::QueueTxSet => worker
            .handle_tx(queue.batches(JOBS).slots(slots), async |tx, _, all| {
                E::insert_rows(tx, all.len()).await
            }),
        Workload::Worker | Workload::WorkerInterleaved | Workload::WorkerLimit => {
            worker.handle(jobs, async |_, _| {
                progress::add(1);
                Ok(())
            })
        }
        Workload::Consumer => {
            worker.handle_tx(events, async |tx, _, _| E::insert_rows(tx, 1).await)
        }
        Workload::ConsumerBatch => worker
            .handle_tx(events.per_commit(BATCH.into()), async |tx, _, _| {
                E::insert_rows(tx, 1).await
            }),
        Workload::ConsumerSet => worker.handle_tx(events.batches(SET), async |tx, _, all| {
            E::insert_rows(tx, all.len()).await
        }),
        Workload::ConsumerEmpty => CONSUMERS[..slots].iter().fold(worker, |worker, name| {
            worker.handle(stream.consumer(name), async |_, _| {
                progress::add(1);
                Ok(())
            })
        }),
        Workload::Workflow => worker.handle(jobs, workflow),
        Workload::Start | Workload::StartJoin | Workload::StartSend => {
            worker.handle(jobs, async |_, _| {
                progress::print_start();
                Ok(())
            })
        }
        other => return other.unsupported(),
    })
}

async fn workflow(attempt: Attempt<()>, _: u8) -> Result<(), Failure> {
    for step in 0..STEPS {
        attempt.step(&step.to_string(), async || Ok(step)).await?;
    }
    // Shutdown suspends a workflow between steps. Only whole workflows count, so that the number of
    // remaining jobs can be verified.
    progress::add(STEPS);
    Ok(())
}
