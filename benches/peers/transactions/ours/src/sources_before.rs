//! The same work with the calls and defaults of release 2176618.

use alkstore::worker::{ConsumerOpts, Done, Failure, Worker};
use alkstore::{Stream, StreamEvent, Tx, TypedQueue};
use transactions_harness::{Result, Workload, progress};

use crate::ours::{Business, CONSUMER};
use crate::{BATCH, SET};

pub(crate) fn register<E: Business>(
    worker: Worker<E, ()>,
    (queue, stream): (TypedQueue<E, u8>, Stream<E>),
    workload: Workload,
    slots: usize,
) -> Result<Worker<E, ()>> {
    let batch = |events| ConsumerOpts::default().batch(events);
    Ok(match workload {
        Workload::QueueTx | Workload::QueueTxGroups => worker.queue_tx(&queue, slots, one),
        Workload::Worker | Workload::WorkerGroups => worker.queue(&queue, slots, async |_, _| {
            progress::add(1);
            Ok(Done)
        }),
        Workload::Consumer => worker.stream(&stream, CONSUMER, one),
        Workload::ConsumerBatch => worker.stream_with(&stream, CONSUMER, batch(BATCH.into()), one),
        Workload::ConsumerSet => worker.stream_batch(&stream, CONSUMER, batch(SET), all),
        Workload::Start | Workload::StartJoin => worker.queue(&queue, slots, async |_, _| {
            progress::print_start();
            Ok(Done)
        }),
        other => return other.unsupported(),
    })
}

async fn one<E: Business, C>(tx: &mut Tx<E>, _: C, _: u8) -> Result<Done, Failure> {
    E::insert_rows(tx, 1).await
}

async fn all<E: Business>(
    tx: &mut Tx<E>,
    (): (),
    events: Vec<(StreamEvent, u8)>,
) -> Result<Done, Failure> {
    E::insert_rows(tx, events.len()).await
}
