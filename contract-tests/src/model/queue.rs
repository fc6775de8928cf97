//! Operations on queues.

use std::time::Duration;

use alkstore::{EnqueueOpts, OnConflict, Queue, QueueOpts, Result};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::engine::EngineUnderTest;
use super::observation::Observation;
use super::values::{Payload, any_seconds, lease, limit, mostly_first, payload, pick};
use crate::Harness;

pub(super) const QUEUES: [&str; 2] = ["q0", "q1"];
pub(super) static WORKERS: [&str; 3] = ["w0", "w1", "w2"];

/// An operation on a queue, which its first number selects.
#[derive(Debug, Clone)]
pub(super) enum QueueOperation {
    Enqueue(usize, QueueOpts, EnqueueOpts, Payload),
    EnqueueBatch(usize, QueueOpts, EnqueueOpts, Vec<Payload>),
    EnqueueUnique(usize, QueueOpts, EnqueueOpts, UniqueJob),
    ClaimOne(usize, &'static str),
    ClaimBatch(usize, &'static str, i64),
    /// Acks the selected claims. They may be of other queues, and the same one may occur twice.
    AckBatch(usize, Vec<usize>),
    Cancel(usize, usize),
    GetJob(usize, usize),
    Sweep(usize),
}

/// The `unique_for`, the payload, the key and the policy of a unique job.
type UniqueJob = (Duration, Payload, &'static str, OnConflict);

pub(super) fn operation() -> impl Strategy<Value = QueueOperation> {
    use QueueOperation as Op;
    let worker = || select(&WORKERS[..]);
    prop_oneof![
        4 => (mostly_first(), queue_opts(), enqueue_opts(), payload())
            .prop_map(|(queue, settings, opts, payload)| Op::Enqueue(queue, settings, opts, payload)),
        1 => (mostly_first(), queue_opts(), enqueue_opts(), vec(payload(), 0..=4))
            .prop_map(|(queue, settings, opts, batch)| Op::EnqueueBatch(queue, settings, opts, batch)),
        3 => (mostly_first(), worker()).prop_map(|(queue, worker)| Op::ClaimOne(queue, worker)),
        4 => (mostly_first(), worker(), limit())
            .prop_map(|(queue, worker, limit)| Op::ClaimBatch(queue, worker, limit)),
        2 => (mostly_first(), vec(pick(), 0..=4))
            .prop_map(|(queue, claims)| Op::AckBatch(queue, claims)),
        2 => (mostly_first(), pick()).prop_map(|(queue, job)| Op::Cancel(queue, job)),
        2 => (mostly_first(), pick()).prop_map(|(queue, job)| Op::GetJob(queue, job)),
        2 => mostly_first().prop_map(Op::Sweep),
    ]
}

/// Returns operations on unique jobs, which meet each other's keys.
pub(super) fn unique() -> impl Strategy<Value = QueueOperation> {
    use QueueOperation as Op;
    prop_oneof![
        2 => (mostly_first(), queue_opts(), enqueue_opts(), unique_job())
            .prop_map(|(queue, settings, opts, job)| Op::EnqueueUnique(queue, settings, opts, job)),
        1 => mostly_first().prop_map(|queue| Op::ClaimOne(queue, WORKERS[0])),
    ]
}

/// Returns the options of a queue, few of them invalid.
pub(super) fn queue_opts() -> impl Strategy<Value = QueueOpts> {
    let max_attempts = select(vec![3, 3, 1, 2, 4, 5, i64::MAX]);
    let backoff_base = select(vec![5, 5, 0, 1, 9, i64::MAX]);
    let retention = option::of(any_seconds().prop_map(|seconds| seconds.max(-1)));
    (lease(), max_attempts, backoff_base, retention).prop_map(
        |(lease, attempts, base, retention)| {
            let mut opts = QueueOpts::default();
            opts.visibility_timeout_s = lease;
            opts.max_attempts = attempts;
            opts.backoff_base_s = base;
            opts.dead_letter_retention_s = retention;
            opts.backoff_max_s = (base == 9).then_some(20);
            opts
        },
    )
}

/// Returns per-job options, few of them invalid.
pub(super) fn enqueue_opts() -> impl Strategy<Value = EnqueueOpts> {
    // A `run_at` is far in the past or never, because the time of the test is not known here.
    let run_at = select(vec![0, 1_000_000_000, 1_000_000_001, i64::MAX, i64::MIN]);
    let priority = select(vec![0, 0, 0, 0, 1, 2, -1, i64::MAX, i64::MIN]);
    let max_attempts = select(vec![1, 2, 5, i64::MAX, 0]);
    let values = (
        option::weighted(0.25, any_seconds()),
        option::weighted(0.17, run_at),
        priority,
        option::weighted(0.25, max_attempts),
        option::weighted(0.2, any_seconds()),
    );
    values.prop_map(|(delay, run_at, priority, max_attempts, expires)| {
        let mut opts = EnqueueOpts::default();
        (opts.delay, opts.run_at, opts.priority) = (delay, run_at, priority);
        (opts.max_attempts, opts.expires) = (max_attempts, expires);
        if priority == 2 {
            opts.headers.insert("priority", "2");
        }
        opts
    })
}

fn unique_job() -> impl Strategy<Value = UniqueJob> {
    use OnConflict::{Keep, Replace, RunAgain};
    let policy = select(vec![Keep, Replace, RunAgain, RunAgain]);
    let unique_for = option::of(any_seconds())
        .prop_map(|seconds| Duration::from_secs(seconds.unwrap_or(0).max(0).unsigned_abs()));
    (unique_for, payload(), select(vec!["k", "k", "l"]), policy)
}

impl<H: Harness> EngineUnderTest<'_, H> {
    pub(super) async fn queue(
        &mut self,
        store: usize,
        operation: &QueueOperation,
    ) -> Result<Observation> {
        use QueueOperation as Op;
        match operation {
            Op::Enqueue(queue, settings, opts, payload) => {
                let queue = self.stores[store].queue(QUEUES[*queue], settings.clone())?;
                let id = queue.enqueue(payload, opts.clone()).await?;
                Ok(self.known.enqueued(&[id]))
            }
            Op::EnqueueBatch(queue, settings, opts, payloads) => {
                let queue = self.stores[store].queue(QUEUES[*queue], settings.clone())?;
                let ids = queue
                    .typed()
                    .each(payloads)
                    .__exact(opts.clone())
                    .send()
                    .await?;
                Ok(self.known.enqueued(&ids))
            }
            Op::EnqueueUnique(queue, settings, opts, (unique_for, payload, key, on_conflict)) => {
                let queue = self.stores[store].queue(QUEUES[*queue], settings.clone())?;
                let queue = queue.typed();
                let job = queue
                    .job(payload)
                    .unique(key, *on_conflict)
                    .unique_for(*unique_for);
                Ok(self.known.unique(job.__exact(opts.clone()).send().await?))
            }
            Op::ClaimOne(queue, worker) => {
                let claimed = self.plain(store, *queue)?.claim_one(worker).await?;
                Ok(self.known.claimed(claimed.into_iter().collect()))
            }
            Op::ClaimBatch(queue, worker, n) => {
                let claimed = self.plain(store, *queue)?.claim_batch(worker, *n).await?;
                Ok(self.known.claimed(claimed))
            }
            Op::AckBatch(queue, picks) => {
                let queue = self.plain(store, *queue)?;
                let handles = picks.iter().filter_map(|pick| self.known.handle(*pick));
                let handles: Vec<_> = handles.collect();
                let ended = queue.ack_batch(handles).await?;
                Ok(Observation::Count(i64::try_from(ended).unwrap_or(i64::MAX)))
            }
            Op::Cancel(queue, pick) => {
                let id = self.known.id(*pick);
                Ok(Observation::Flag(
                    self.plain(store, *queue)?.cancel(id).await?,
                ))
            }
            Op::GetJob(queue, pick) => {
                let id = self.known.id(*pick);
                let job = self.plain(store, *queue)?.get_job(id).await?;
                Ok(self.known.found(job.as_ref()))
            }
            Op::Sweep(queue) => {
                let swept = self.plain(store, *queue)?.sweep_expired().await?;
                Ok(Observation::Swept(swept))
            }
        }
    }

    /// Returns the queue with the default options.
    pub(super) fn plain(&self, store: usize, queue: usize) -> Result<Queue<H::Engine>> {
        self.stores[store].queue(QUEUES[queue], QueueOpts::default())
    }
}
