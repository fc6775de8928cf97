//! Throughput of the library's own workers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use peer_disk::Flushes;
use tokio::time::sleep;

use crate::arguments::Measurement;
use crate::drive::enqueue_in_front;
use crate::handler::{Handler, Workers, start_workers};
use crate::prefill::Prefill;
use crate::reports::{WakeReporter, WakeReports};
use crate::{Outcome, Peer, Result, Workload};

/// Number of jobs in the warm-up. Their speed determines the number of measured jobs, so that the
/// queue of a slow library is not longer than necessary.
const WARMUP: usize = 1000;

/// Factor on the measured time, after which the remaining jobs count as not done.
const TIME_FACTOR: u32 = 2;

/// Time after which workers that have not claimed or finished any job have failed.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval at which the progress is checked.
const INTERVAL: Duration = Duration::from_millis(1);

/// Returns `true` if a workload is measured with the library's workers.
pub(crate) fn is_needed<P: Peer>(workload: Workload) -> bool {
    match workload {
        Workload::Worker => true,
        _ => P::CLAIMS_ONLY_IN_WORKERS && workload.claims_jobs(),
    }
}

/// Measures the time in which running workers empty a queue. Their first jobs wait in the handler
/// until all jobs are enqueued.
pub(crate) async fn measure<P: Peer>(peer: &Arc<P>, measurement: &Measurement) -> Result<Outcome> {
    let mut caller = peer.caller(0).await?;
    enqueue_in_front(&mut caller, measurement).await?;
    let mut drain = Drain::start(peer, measurement);
    let mut prefill = Prefill::for_workers(measurement);
    let operations = measurement.operations;
    let jobs = prefill.enqueue_chunk::<P>(&mut caller, operations.min(WARMUP));
    let mut outcome = drain.run(jobs.await?).await?;
    if outcome.time < measurement.time {
        let jobs = jobs_within(measurement.time, &outcome).min(operations);
        let jobs = prefill.enqueue_chunk::<P>(&mut caller, jobs);
        outcome = drain.run(jobs.await?).await?;
    }
    prefill.annotate(outcome)
}

/// Returns the number of jobs that take `time` at the speed of an earlier outcome.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "the number is far below 2^52"
)]
fn jobs_within(time: Duration, earlier: &Outcome) -> usize {
    let factor = time.as_secs_f64() / earlier.time.as_secs_f64();
    (earlier.operations as f64 * factor) as usize
}

/// Running workers.
struct Drain<'p, P> {
    peer: &'p P,
    handler: Handler,
    reports: WakeReports,
    /// Maximum time of a run.
    limit: Duration,
}

impl<'p, P: Peer> Drain<'p, P> {
    /// Starts the workers. Their first jobs wait in the handler.
    fn start(peer: &'p Arc<P>, measurement: &Measurement) -> Self {
        let (handler, (reporter, reports)) = (Handler::with_permits(), WakeReporter::new());
        let workers = Workers {
            slots: measurement.tasks,
            queues: 1,
        };
        start_workers(peer, workers, handler.clone(), reporter);
        Self {
            peer: &**peer,
            handler,
            reports,
            limit: measurement.time * TIME_FACTOR,
        }
    }

    /// Lets the workers run a number of enqueued jobs. Returns the number of jobs that are done in
    /// the database, and their time.
    async fn run(&mut self, jobs: usize) -> Result<Outcome> {
        let begun = Instant::now();
        while !self.handler.is_waiting() {
            self.pause(begun.elapsed() > START_TIMEOUT).await?;
        }
        let before = self.peer.count_jobs().await?;
        let (start, end) = (Instant::now(), self.handler.finished() + jobs);
        let flushes = Flushes::so_far();
        self.handler.permit(jobs);
        while self.handler.finished() < end && start.elapsed() < self.limit {
            self.pause(false).await?;
        }
        loop {
            // The time of the query itself does not count.
            let time = start.elapsed();
            let done = before - self.peer.count_jobs().await?;
            let done = usize::try_from(done).unwrap_or(0).min(jobs);
            if done == jobs || (done > 0 && time >= self.limit) {
                return Ok(Outcome {
                    flushes: flushes.since().count,
                    ..Outcome::new(done, time)
                });
            }
            self.pause(done == 0 && time > START_TIMEOUT).await?;
        }
    }

    /// Waits a moment. Fails if the workers have failed.
    async fn pause(&mut self, is_too_late: bool) -> Result<()> {
        self.reports.clear()?;
        if is_too_late {
            return Err("the workers do not claim or finish any job".into());
        }
        sleep(INTERVAL).await;
        Ok(())
    }
}
