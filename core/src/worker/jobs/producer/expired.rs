//! Marking expired jobs as dead while the worker is busy.
//!
//! A follow-up or a death notice may be waiting for such a job. An idle worker wakes for the expiry
//! and its claim clears the job. A busy worker may not claim for a long time, and a claim that
//! finds enough ready jobs leaves a pile of expired ones alone, so it needs this separate loop.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::routine::RoutineCheck;
use super::suspend::Clocks;
use super::wakes::{MAX_SLEEP, Wakes};
use crate::engine::Engine;
use crate::error::Result;
use crate::outlined::outlined;
use crate::times::HOUR;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::state::Next;
use crate::worker::jobs::tracker::{State, Tracker};

/// The shortest time between checks. A worker that is only briefly busy rarely checks at all.
const MIN_PAUSE: Duration = Duration::from_secs(2);

/// On Postgres, an old snapshot makes even a check that finds nothing slow. Pausing for a multiple
/// of its duration limits the share of time spent on checks.
const PAUSE_FACTOR: u32 = 10;

/// Also the pause after an error, so that an outage doesn't flood the log.
const MAX_PAUSE: Duration = Duration::from_secs(10);

fn is_busy(state: &State) -> bool {
    !matches!(state.next(), Next::AwaitJobs | Next::Stop)
}

/// Never returns.
pub(super) async fn clear_while_busy<E: Engine>(tracker: &Tracker<E>) {
    let mut wakes = Wakes::new(tracker);
    loop {
        tracker.wait_until(is_busy).await;
        sleep(MIN_PAUSE).await;
        while tracker.read(is_busy) {
            match outlined(clear_and_wait(tracker, &mut wakes)).await {
                Ok(()) => {}
                // The claim loop reports this, and the subscription can't be used again.
                Err(error) if tracker.shared.is_final(&error) => std::future::pending().await,
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(%error, queue = tracker.queue.name(), "sweeping expired jobs failed");
                    sleep(MAX_PAUSE).await;
                }
            }
        }
    }
}

/// Clears one batch, then waits until there may be another.
async fn clear_and_wait<E: Engine>(tracker: &Tracker<E>, wakes: &mut Wakes<'_, E>) -> Result<()> {
    let engine = tracker.queue.engine_if_open()?;
    // Idle queues that wait for their first claim count as busy too, and there can be thousands.
    let mut permit = None;
    if !tracker.read(State::holds_jobs) {
        let mut check = RoutineCheck::after_poll(engine, Instant::now() + HOUR);
        tokio::select! {
            biased;
            () = tracker.wait_until(|state| !is_busy(state) || state.holds_jobs()) => return Ok(()),
            granted = check.permit(&tracker.shared.store) => permit = granted,
        }
    }
    let (started_at, clocks) = (Instant::now(), Clocks::now());
    let next = catch_engine_panic(engine.clear_expired(tracker.queue.shared_name())).await?;
    drop(permit);
    if next == Some(Duration::ZERO) {
        yield_now().await;
        return Ok(());
    }

    let pause = sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE));
    // With no expiry ahead, a jump of the clock changes nothing, so we can sleep for much longer.
    let mut limit = next.map_or(HOUR, |next| next.min(MAX_SLEEP));
    if !engine.hears_all_wakes() {
        limit = limit.min(engine.reread_interval());
    }
    // A new job may expire sooner than those we know of.
    let woken = async {
        while next.is_none() || !Clocks::now().has_slept_since(clocks) {
            if let Ok(wake) = timeout(engine.reread_interval(), wakes.recv()).await {
                return wake;
            }
        }
        Ok(())
    };
    timeout(limit, woken).await.unwrap_or(Ok(()))?;
    pause.await;
    Ok(())
}
