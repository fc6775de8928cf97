//! Bounds that stretch with the load of the machine.
//!
//! Plain control jobs run one after another, from each process in turn. A bound is a number of
//! them, so it passes only while the database and the workers do make progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use alkstore::worker::Done;
use alkstore::{BoxedStore, EnqueueOpts, QueueOpts, Result};
use tokio::time::sleep;

use super::feature::RoundWorker;
use super::round::Round;
use crate::stress::LIMIT;

pub(super) const QUEUE: &str = "control";
const PAUSE: Duration = Duration::from_millis(50);
/// The number of control jobs in a bound. It outlasts a lapse and the delays of one job.
const BOUND: u64 = 100;

/// The number of the last control job that has run.
#[derive(Default)]
pub(super) struct Pace(AtomicU64);

impl Pace {
    /// Returns the end of a bound that begins now.
    pub(super) fn bound(&self) -> u64 {
        self.after(BOUND)
    }

    /// Returns the number of the control job that is `jobs` ahead.
    pub(super) fn after(&self, jobs: u64) -> u64 {
        self.0.load(Ordering::SeqCst) + jobs
    }

    pub(super) fn has_passed(&self, bound: u64) -> bool {
        self.0.load(Ordering::SeqCst) >= bound
    }
}

pub(super) fn register(store: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
    let queue = store.queue(QUEUE, QueueOpts::default())?.typed::<u64>();
    Ok(worker.handle(queue.slots(1), async |attempt, number| {
        attempt.state.pace.0.fetch_max(number, Ordering::SeqCst);
        Ok(Done)
    }))
}

/// Enqueues control jobs. It ends only if one does not run.
pub(super) async fn run(round: &Round) -> Result<()> {
    for (number, store) in (1..).zip(round.processes.stores.iter().cycle()) {
        let queue = store.queue(QUEUE, QueueOpts::default())?;
        let enqueue = async || queue.enqueue(&number, EnqueueOpts::default()).await;
        round.patiently(enqueue).await?;
        let enqueued = Instant::now();
        sleep(PAUSE).await;
        while !round.pace.has_passed(number) {
            if enqueued.elapsed() > LIMIT {
                round.report("a plain job does not start", LIMIT);
                return Ok(());
            }
            sleep(PAUSE / 10).await;
        }
    }
    Ok(())
}

impl Round {
    /// Waits for a condition within a bound. Otherwise it reports `failure` and returns `false`.
    pub(super) async fn expect(
        &self,
        failure: &str,
        mut is_met: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<bool> {
        let bound = self.pace.bound();
        loop {
            let is_late = self.pace.has_passed(bound);
            if is_met().await? {
                return Ok(true);
            } else if is_late {
                self.report(failure, format_args!("{BOUND} control jobs ran meanwhile"));
                return Ok(false);
            }
            sleep(PAUSE / 5).await;
        }
    }

    /// Makes a call, and repeats it if it has timed out waiting for the only writer, which load can cause.
    pub(super) async fn patiently<T>(&self, mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let (began, may_wait) = (Instant::now(), !self.database.concurrent_writers());
        loop {
            match call().await {
                Err(error) if may_wait && error.is_transient() && began.elapsed() < LIMIT => {}
                result => return result,
            }
        }
    }

    /// Stands for the business SQL of a transaction. A single writer would make all others wait for it.
    pub(super) async fn linger(&self, millis: u64) {
        if self.database.concurrent_writers() {
            sleep(Duration::from_millis(millis)).await;
        }
    }
}
