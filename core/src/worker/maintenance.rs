//! Maintenance that a worker does besides running handlers: activity, trims, schedules and sweeps.

pub(crate) mod activity;
pub(crate) mod schedules;
pub(crate) mod trim;

use std::time::Duration;

use super::Shared;
use crate::engine::Engine;
use crate::error::Result;
use crate::queue::Queue;

/// A process may not live for a whole interval. With jitter, this stays under ten seconds.
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(7);

/// Retentions are hours or days, and claims find most expired jobs, so a sweep is rarely urgent.
const DEFAULT_SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Sweeps the worker's queues at an interval.
pub(crate) async fn sweep<E: Engine>(interval: Option<Duration>, shared: &Shared<E>) -> Result<()> {
    // Otherwise this loop alone would keep a worker without any source running.
    if interval.is_none() && shared.queues.is_empty() {
        return Ok(());
    }
    let interval = interval.unwrap_or(DEFAULT_SWEEP_INTERVAL);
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
