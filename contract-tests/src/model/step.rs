//! Operations in a transaction.

use alkstore::{EnqueueOpts, HasConnection, QueueOpts, Result, Store, Tx};
use proptest::prelude::*;
use proptest::sample::select;

use super::engine::Known;
use super::observation::Observation;
use super::outbox::OUTBOXES;
use super::queue::{QUEUES, enqueue_opts, queue_opts};
use super::stream::{CONSUMERS, STREAMS};
use super::values::{Payload, either, key, limit, mostly_first, offset, payload, pick, seconds};
use crate::{Conn, Harness};

/// One operation in a transaction.
#[derive(Debug, Clone)]
pub(super) enum TxCall {
    Enqueue(usize, EnqueueOpts, Payload),
    EnqueueWith(usize, QueueOpts, EnqueueOpts, Payload),
    OutboxEnqueue(usize, EnqueueOpts, Payload),
    PublishWithKey(usize, Option<&'static str>, Payload),
    SaveOffset(usize, usize, i64),
    Ack(usize),
    GetJob(usize, usize),
    GetOffset(usize, usize),
    ReadSince(usize, i64, i64),
    ReadFromConsumer(usize, usize, i64),
    InsertRow(&'static str),
    CountRows,
    /// Moves the clock forwards. It has no effect in a transaction of the application.
    Advance(i64),
    /// Reads a job and a stream in another process.
    ReadOutside(usize, usize, usize),
}

pub(super) fn step() -> impl Strategy<Value = TxCall> {
    prop_oneof![
        2 => (mostly_first(), enqueue_opts(), payload())
            .prop_map(|(queue, opts, payload)| TxCall::Enqueue(queue, opts, payload)),
        1 => (mostly_first(), queue_opts(), enqueue_opts(), payload())
            .prop_map(|(queue, settings, opts, payload)| {
                TxCall::EnqueueWith(queue, settings, opts, payload)
            }),
        2 => (mostly_first(), enqueue_opts(), payload())
            .prop_map(|(outbox, opts, payload)| TxCall::OutboxEnqueue(outbox, opts, payload)),
        3 => (mostly_first(), key(), payload())
            .prop_map(|(stream, key, payload)| TxCall::PublishWithKey(stream, key, payload)),
        2 => (mostly_first(), either(), offset())
            .prop_map(|(stream, consumer, offset)| TxCall::SaveOffset(stream, consumer, offset)),
        2 => pick().prop_map(TxCall::Ack),
        4 => read(),
        1 => select(vec!["r0", "r1", "r2", "r3", "r4"]).prop_map(TxCall::InsertRow),
        1 => seconds().prop_map(TxCall::Advance),
        1 => (mostly_first(), pick(), either())
            .prop_map(|(queue, job, stream)| TxCall::ReadOutside(queue, job, stream)),
    ]
}

fn read() -> impl Strategy<Value = TxCall> {
    prop_oneof![
        (mostly_first(), pick()).prop_map(|(queue, job)| TxCall::GetJob(queue, job)),
        (mostly_first(), either())
            .prop_map(|(stream, consumer)| TxCall::GetOffset(stream, consumer)),
        (mostly_first(), offset(), limit())
            .prop_map(|(stream, offset, limit)| TxCall::ReadSince(stream, offset, limit)),
        (mostly_first(), either(), limit()).prop_map(|(stream, consumer, limit)| {
            TxCall::ReadFromConsumer(stream, consumer, limit)
        }),
        Just(TxCall::CountRows),
    ]
}

/// Runs steps and collects their results.
pub(super) struct Stepper<H: Harness> {
    known: Known<H::Engine>,
    outside: Store<H::Engine>,
    observed: Vec<Observation>,
}

impl<H: Harness> Stepper<H> {
    pub(super) fn new(known: Known<H::Engine>, outside: Store<H::Engine>) -> Self {
        Self {
            known,
            outside,
            observed: Vec::new(),
        }
    }

    pub(super) fn end(self) -> (Known<H::Engine>, Vec<Observation>) {
        (self.known, self.observed)
    }

    /// Runs the steps up to the first business write that fails, and returns `true` if none does.
    pub(super) async fn run<T>(
        &mut self,
        tx: &mut Tx<H::Engine, T>,
        steps: &[TxCall],
        h: Option<&H>,
    ) -> bool
    where
        T: HasConnection<Conn<H>>,
    {
        for step in steps {
            if let (TxCall::Advance(seconds), Some(h)) = (step, h) {
                h.advance(*seconds);
            }
            let result = self.try_to(tx, step).await;
            let broken = result.is_err() && matches!(step, TxCall::InsertRow(_));
            self.observed.push(Observation::of(result));
            if broken {
                return false;
            }
        }
        true
    }

    async fn try_to<T>(&mut self, tx: &mut Tx<H::Engine, T>, step: &TxCall) -> Result<Observation>
    where
        T: HasConnection<Conn<H>>,
    {
        match step {
            TxCall::Enqueue(queue, opts, payload) => {
                let id = tx.enqueue_tx(QUEUES[*queue], opts.clone(), payload).await?;
                Ok(self.known.enqueued(&[id]))
            }
            TxCall::EnqueueWith(queue, settings, opts, payload) => {
                let queue = self.outside.queue(QUEUES[*queue], settings.clone())?;
                let id = queue
                    .typed()
                    .job(payload)
                    .__exact(opts.clone())
                    .send_tx(tx)
                    .await?;
                Ok(self.known.enqueued(&[id]))
            }
            TxCall::OutboxEnqueue(outbox, opts, payload) => {
                let outbox = OUTBOXES[*outbox];
                let id = tx.outbox_enqueue_tx(outbox, opts.clone(), payload).await?;
                Ok(self.known.enqueued(&[id]))
            }
            TxCall::PublishWithKey(stream, key, payload) => {
                let stream = STREAMS[*stream];
                let offset = tx.publish_with_key_tx(stream, *key, payload).await?;
                Ok(Observation::Offsets(vec![offset]))
            }
            TxCall::SaveOffset(stream, consumer, offset) => {
                let (stream, consumer) = (STREAMS[*stream], CONSUMERS[*consumer]);
                let moved = tx.save_offset_tx(stream, consumer, *offset).await?;
                Ok(Observation::Flag(moved))
            }
            TxCall::Ack(pick) => match self.known.handle(*pick) {
                Some(handle) => Ok(Observation::Flag(tx.ack_tx(handle).await?)),
                None => Ok(Observation::Nothing),
            },
            TxCall::InsertRow(key) => {
                H::insert_row(tx.connection(), key).await?;
                Ok(Observation::Nothing)
            }
            TxCall::CountRows => Ok(Observation::Count(H::count_rows(tx.connection()).await?)),
            TxCall::ReadOutside(queue, pick, stream) => {
                self.read_outside(*queue, *pick, *stream).await
            }
            TxCall::Advance(_) => Ok(Observation::Nothing),
            read => self.read(tx, read).await,
        }
    }

    /// Runs a step that reads.
    async fn read<T>(&self, tx: &mut Tx<H::Engine, T>, step: &TxCall) -> Result<Observation>
    where
        T: HasConnection<Conn<H>>,
    {
        match *step {
            TxCall::GetJob(queue, pick) => {
                let job = tx.get_job_tx(QUEUES[queue], self.known.id(pick)).await?;
                Ok(self.known.found(job.as_ref()))
            }
            TxCall::GetOffset(stream, consumer) => {
                let (stream, consumer) = (STREAMS[stream], CONSUMERS[consumer]);
                Ok(Observation::Count(
                    tx.get_offset_tx(stream, consumer).await?,
                ))
            }
            TxCall::ReadSince(stream, offset, limit) => {
                let events = tx.read_since_tx(STREAMS[stream], offset, limit).await?;
                Ok(Observation::Events(events))
            }
            TxCall::ReadFromConsumer(stream, consumer, limit) => {
                let (stream, consumer) = (STREAMS[stream], CONSUMERS[consumer]);
                let events = tx.read_from_consumer_tx(stream, consumer, limit).await?;
                Ok(Observation::Events(events))
            }
            _ => Ok(Observation::Nothing),
        }
    }

    async fn read_outside(&self, queue: usize, pick: usize, stream: usize) -> Result<Observation> {
        let queue = self.outside.queue(QUEUES[queue], QueueOpts::default())?;
        let job = queue.get_job(self.known.id(pick)).await?;
        let stream = self.outside.stream(STREAMS[stream])?;
        let events = stream.read_since(0, i64::MAX).await?;
        Ok(Observation::All(vec![
            self.known.found(job.as_ref()),
            Observation::Events(events),
        ]))
    }
}
