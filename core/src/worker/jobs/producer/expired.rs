//! Marking expired jobs as dead while the worker is busy.
//!
//! A follow-up or a death notice may be waiting for such a job. An idle worker wakes for the expiry
//! and its claim clears the job. A busy worker may not claim for a long time, and a claim that finds
//! enough ready jobs leaves a pile of expired ones alone, so it needs this separate loop.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::engine::Engine;
use crate::worker::caught;
use crate::worker::jobs::state::Next;
use crate::worker::jobs::tracker::{State, Tracker};

/// A worker that is busy for less than this never checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// On Postgres, an old snapshot makes even a check that finds nothing slow. Pausing for a multiple
/// of its duration limits the share of time spent on checks.
const PAUSE_FACTOR: u32 = 20;

/// Also the pause after an error, so that an outage doesn't flood the log.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Never returns.
pub(super) async fn clear_while_busy<E: Engine>(tracker: &Tracker<E>) {
    let is_busy = |state: &State| !matches!(state.next(), Next::AwaitJobs | Next::Stop);
    let queue = &tracker.queue;
    let mut pause = INTERVAL;
    loop {
        tracker.wait_until(is_busy).await;
        sleep(pause).await;
        while tracker.read(is_busy) {
            let started_at = Instant::now();
            let clear = async { queue.live()?.clear_expired(queue.shared_name()).await };
            pause = match Box::pin(caught(clear)).await {
                Ok(true) => {
                    yield_now().await;
                    continue;
                }
                Ok(false) => (started_at.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_INTERVAL),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(%error, queue = queue.name(), "a sweep failed");
                    MAX_INTERVAL
                }
            };
            break;
        }
    }
}
