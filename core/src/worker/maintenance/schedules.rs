//! Running the scheduler as part of a worker.
//!
//! A scheduler renews or tries its lock every few seconds, which a service without schedules
//! shouldn't pay for. So by default a worker only listens for changes to schedules, and starts the
//! scheduler once one of them sends to its queues. The scheduler then runs until shutdown, and fires
//! all schedules.

use std::time::Duration;

use crate::engine::{Backoff, Engine, Topic};
use crate::error::{Error, Result};
use crate::worker::{Shared, catch_engine_panic};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Bounds of the pause after a look that found no schedule. Wakes can be frequent, because every tick
/// of another service sends one, and so does the timer of an engine that polls. The maximum leaves a
/// first tick time to fire under [`CatchUp::Skip`](crate::CatchUp::Skip).
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(30);

const SCHEDULES_PER_PAGE: i64 = 100;

/// When a worker fires schedules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Firing {
    Always,
    /// Once an unpaused schedule sends to a queue that the worker handles.
    IfNeeded,
}

impl Firing {
    /// Returns whether the worker should fire schedules now.
    pub(crate) async fn applies<E: Engine>(self, shared: &Shared<E>) -> Result<bool> {
        let mut after = String::new();
        while self == Self::IfNeeded && !shared.handled.is_empty() {
            let engine = shared.store.engine_if_open()?;
            let mut page = engine.list_schedules(&after, SCHEDULES_PER_PAGE).await?;
            let is_handled = |queue: &str| shared.handled.iter().any(|own| **own == *queue);
            if (page.iter()).any(|schedule| !schedule.is_paused && is_handled(&schedule.queue)) {
                return Ok(true);
            }
            let Some(last) = page.pop() else { break };
            after = last.name;
        }
        Ok(self == Self::Always)
    }
}

/// Runs the scheduler, restarting it as a standby whenever it loses leadership.
pub(crate) async fn run<E: Engine>(firing: Firing, shared: &Shared<E>) -> Result<()> {
    if firing == Firing::IfNeeded && !becomes_needed(shared).await? {
        return Ok(());
    }
    let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY);
    let warn = |error: &str| tracing::warn!(%error, "the scheduler stopped, restarting");
    while !shared.stop.is_cancelled() {
        let result = catch_engine_panic(shared.store.run_schedules(shared.stop.clone())).await;
        if !matches!(result, Err(Error::LeadershipLost)) {
            shared.ok_or_back_off(result, &mut backoff, warn).await?;
        }
    }
    Ok(())
}

/// Waits for a schedule that sends to the worker's queues. Returns `false` if the worker has no queues,
/// or ends first.
async fn becomes_needed<E: Engine>(shared: &Shared<E>) -> Result<bool> {
    let mut backoff = Backoff::new(RETRY_DELAY, MAX_PAUSE);
    let warn = |error: &str| tracing::warn!(%error, "looking for schedules failed, retrying");
    while !shared.handled.is_empty() {
        let found = tokio::select! {
            biased;
            () = shared.stop.wait() => break,
            found = catch_engine_panic(watch(shared)) => found,
        };
        if let Some(found) = shared.ok_or_back_off(found, &mut backoff, warn).await? {
            return Ok(found);
        }
    }
    Ok(false)
}

/// Returns `false` if the wakes end. The queues' loops then report the reason.
async fn watch<E: Engine>(shared: &Shared<E>) -> Result<bool> {
    let engine = shared.store.engine_if_open()?;
    let mut changes = engine.listen(Topic::SCHEDULES).await?;
    let mut pauses = Backoff::new(MIN_PAUSE, MAX_PAUSE);
    while !Firing::IfNeeded.applies(shared).await? {
        tokio::time::sleep(pauses.pause()).await;
        if changes.recv().await.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
