//! The task that runs maintenance once and shuts the worker down when it is idle.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::backlog::{has_due_jobs, rate_delay};
use crate::engine::{Backoff, Engine};
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::queue::Queue;
use crate::scheduler::fire_due;
use crate::worker::part::Part;
use crate::worker::{Shared, catch_engine_panic};

/// Bounds of the backoff after a failure, which allow several tries before the worker gives up.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Long enough for a new connection, and short enough not to hold up a shutdown.
const LAST_PING_TIMEOUT: Duration = Duration::from_secs(5);

/// `loops` is the number of the worker's other parts, which are already running.
pub(crate) async fn run<E: Engine>(
    shared: Arc<Shared<E>>,
    maintenance: Vec<Part<E>>,
    queues: Vec<Queue<E>>,
    loops: usize,
) -> Result<()> {
    let result = tokio::select! {
        biased;
        () = shared.stop.wait() => Ok(()),
        result = outlined(until_idle(&shared, &maintenance, &queues, loops)) => result,
    };
    shared.stop.cancel();
    result
}

/// Returns whether a worker that has shut down leaves due jobs, or the error that stopped it. The caller's
/// deadline may have come before a failing call gave up, and must not hide the outage.
pub(crate) async fn final_result<E: Engine>(
    shared: &Shared<E>,
    queues: &[Queue<E>],
) -> Result<bool> {
    shared.idle.take_result()?;
    if !shared.idle.is_enabled() || shared.dropped.is_cancelled() {
        return Ok(false);
    }
    let check = async {
        shared.store.ping().await?;
        for queue in queues {
            if has_due_jobs(queue).await? {
                return Ok(true);
            }
        }
        Ok(false)
    };
    match timeout(LAST_PING_TIMEOUT, catch_engine_panic(check)).await {
        Ok(Err(Error::Closed)) => Ok(false),
        Ok(result) => result,
        Err(elapsed) => Err(Error::transient("the database doesn't respond", elapsed)),
    }
}

async fn until_idle<E: Engine>(
    shared: &Shared<E>,
    maintenance: &[Part<E>],
    queues: &[Queue<E>],
    loops: usize,
) -> Result<()> {
    // Schedules and sweeps can make jobs ready, so they come first. Firing schedules again later
    // would never let the worker finish if a job took longer than its schedule's interval.
    for part in maintenance {
        match part {
            Part::Schedules(firing) if retry(shared, || firing.applies(shared)).await? => {
                while retry(shared, || fire_due(&shared.store)).await? == Some(Duration::ZERO) {
                    tokio::task::yield_now().await;
                }
            }
            Part::Sweep(..) => {
                for queue in &shared.queues {
                    retry(shared, || queue.sweep_expired()).await?;
                }
            }
            _ => {}
        }
    }
    settle(shared, queues, loops).await?;
    // Trims come last, because they keep the events that consumers have yet to process.
    for part in maintenance {
        if let Part::Trim(trim) = part {
            retry(shared, || trim.trim(shared)).await?;
        }
    }
    loop {
        // A consumer leaves when its handler fails, which an outage can cause too.
        retry(shared, || shared.store.ping()).await?;
        // Don't let shutdown interrupt work that has arrived in the meantime.
        if !shared.idle.take_has_worked() {
            return Ok(());
        }
        settle(shared, queues, loops).await?;
    }
}

/// Waits until the worker is idle, and has no rate to wait for.
async fn settle<E: Engine>(shared: &Shared<E>, queues: &[Queue<E>], loops: usize) -> Result<()> {
    // The queue's loop may claim its last job while we look for due ones. So only trust an answer
    // that is the same before and after the worker becomes idle.
    let mut was_clear = !shared.waits_for_rates;
    loop {
        shared.idle.settle(loops).await;
        let throttled = if shared.waits_for_rates { queues } else { &[] };
        let delay = retry(shared, || rate_delay(throttled)).await?;
        match delay {
            Some(delay) => sleep(delay).await,
            None if was_clear => return Ok(()),
            None => {}
        }
        was_clear = delay.is_none();
    }
}

/// Repeats a call until it succeeds. Never returns if shutdown begins first.
async fn retry<E: Engine, T, F>(shared: &Shared<E>, call: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>> + Send,
{
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let warn = |error: &str| tracing::warn!(error, "worker maintenance failed, retrying");
    while !shared.stop.is_cancelled() {
        let result = catch_engine_panic(call()).await;
        if let Some(value) = shared.ok_or_back_off(result, &mut backoff, warn).await? {
            shared.idle.note_success();
            return Ok(value);
        }
    }
    pending().await
}
