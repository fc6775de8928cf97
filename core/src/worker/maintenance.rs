//! Maintenance that a worker does besides running handlers: activity, trims, schedules and sweeps.

pub(crate) mod activity;
pub(crate) mod trim;

use std::time::Duration;

use super::{Shared, catch_engine_panic};
use crate::engine::{Backoff, Engine};
use crate::error::{Error, Result};
use crate::queue::Queue;

/// A process may not live for a whole interval. With jitter, this stays under ten seconds.
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(7);

/// Runs the scheduler, restarting it as a standby whenever it loses leadership.
pub(crate) async fn run_schedules<E: Engine>(shared: &Shared<E>) -> Result<()> {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(1));
    let warn = |error: &str| tracing::warn!(%error, "the scheduler stopped, restarting");
    while !shared.stop.is_cancelled() {
        let result = catch_engine_panic(shared.store.run_schedules(shared.stop.clone())).await;
        if !matches!(result, Err(Error::LeadershipLost)) {
            shared.ok_or_back_off(result, &mut backoff, warn).await?;
        }
    }
    Ok(())
}

/// Sweeps the worker's queues at an interval.
pub(crate) async fn sweep<E: Engine>(interval: Duration, shared: &Shared<E>) -> Result<()> {
    let warn = |queue: &Queue<E>, error: &str| tracing::warn!(%error, queue = queue.name(), "sweeping expired jobs failed");
    shared
        .every(
            interval.min(FIRST_SWEEP_AFTER),
            interval,
            &shared.queues,
            Queue::sweep_expired,
            warn,
        )
        .await
}
