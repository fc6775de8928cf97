//! Processor time of a listener that receives no wakes, and of a worker that has no jobs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::arguments::Measurement;
use crate::handler::{Handler, Workers, start_workers};
use crate::reports::WakeReporter;
use crate::wake::start_listener;
use crate::{Caller as _, Outcome, Peer, Result, Workload, cpu};

/// Number of queues of an idle worker.
const QUEUES: usize = 20;

/// Time after the start in which the library finishes its initial work. Not measured.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Measures the processor time of a listener or worker in this process.
pub(crate) async fn measure<P: Peer>(peer: &Arc<P>, measurement: &Measurement) -> Result<Outcome> {
    let (reporter, mut reports) = WakeReporter::new();
    if measurement.workload == Workload::WorkerIdle {
        let workers = Workers {
            slots: measurement.tasks,
            queues: QUEUES,
        };
        let handler = Handler::with_reporter(reporter.clone());
        start_workers(peer, workers, handler, reporter);
        // The worker is ready when it has run this job.
        peer.caller(0).await?.enqueue().await?;
    } else {
        start_listener(peer, reporter);
    }
    reports.wait_until_ready().await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let cpu_time = || cpu::of_threads(std::process::id());
    let (start, before) = (Instant::now(), cpu_time()?);
    tokio::time::sleep(measurement.time).await;
    let (elapsed, used) = (start.elapsed(), cpu_time()?.saturating_sub(before));
    let percent = 100.0 * used.as_secs_f64() / elapsed.as_secs_f64();
    Ok(Outcome::new(1, elapsed).with("cpu_percent", json!(percent)))
}
