//! Batching: concurrent calls share a commit.
//!
//! A call that finds its lane free runs on its caller, as if there was no lane. Calls that arrive meanwhile
//! wait in the lane, each as its writes, a deadline and a channel for its result. Any of them that finds the
//! lane free starts the next batch, which takes the waiting calls, commits them and sends their results.
//!
//! Invariants:
//!
//! - A batch with calls of others never depends on the polls of a caller. That of an inline engine ends
//!   within the poll that starts it, or moves to the background runtime. Any other is a task of its callers'
//!   runtime, where their connections work.
//! - A lane is never handed to a call, and a slow holder does not keep it. So a future that is not polled
//!   delays others by [`SLOW`](lanes::SLOW) at most.
//! - Jobs that were claimed for a call are either returned by it or released.

#[cfg_attr(all(test, alkstore_loom), path = "batch/interleavings/host.rs")]
mod host;
#[cfg(test)]
#[cfg(alkstore_loom)]
mod interleavings;
mod lanes;
mod owned;
mod run;
#[cfg(test)]
#[cfg(not(alkstore_loom))]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::background::cleanup::CLEANUP_TIMEOUT;
use crate::engine::{Batches, Change, Results, Written};
use crate::error::{Error, Result};
use crate::runtime::LONGEST_WAIT;

use host::{Instant, background_runtime, callers_runtime, timeout_at};
use lanes::{Call, Key, LaneGuard, Outcome};
use run::{release_untaken, run_batch};

pub(crate) use lanes::Lanes;
pub(crate) use run::write_alone;

/// Maximum number of writes of a call that shares a batch. A larger call gains nothing, and would
/// delay the others.
const MAX_WRITES_PER_CALL: usize = 64;

/// Maximum payload bytes of a call that shares a batch. A larger call is not copied.
const MAX_BYTES_PER_CALL: usize = 256 << 10;

/// Interval at which a waiting call checks its lane without being woken.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a call by itself or in a batch.
///
/// `alone` runs the call by itself; it is passed pinned, because it is large. `write` converts each of its
/// `items`, and `results` the results of these writes to the result of the call.
pub(crate) async fn batched<'i, E: Batches, I: Copy, T>(
    lanes: &Arc<Lanes>,
    engine: &E,
    items: &[I],
    write: impl Fn(I) -> Change<'i>,
    alone: impl Future<Output = Result<T>>,
    results: impl FnOnce(Results<Written>) -> T,
) -> Result<T> {
    let bytes = items.iter().map(|item| write(*item).payload().len()).sum();
    let first = match items.first() {
        Some(first) if items.len() <= MAX_WRITES_PER_CALL && bytes <= MAX_BYTES_PER_CALL => {
            write(*first)
        }
        _ => return alone.await,
    };
    let batching = engine.batching();
    let runtime = match batching.inline {
        true => None,
        false => Some(callers_runtime()?.id()),
    };
    let key = (first.lane(engine), runtime);
    let guard = lanes.enter(key)?;
    let is_alone = match &guard {
        Some(guard) => !lanes.expects_others() || !guard.others_arrive().await,
        None => false,
    };
    // A claim that takes several polls must outlive its caller, so that its jobs are released.
    if is_alone && (batching.inline || !matches!(first, Change::Claim(_))) {
        return alone.await;
    }
    let deadline = deadline_after(batching.timeout);
    let (sender, outcome) = oneshot::channel();
    let writes = items.iter().map(|item| write(*item).into()).collect();
    let is_claim = |item: &I| matches!(write(*item), Change::Claim(_));
    let cleanup = items
        .iter()
        .any(is_claim)
        .then(|| lanes.background.cleanups().prepare());
    let _dropped = cleanup
        .as_ref()
        .map(|cleanup| cleanup.begin_on_drop(CLEANUP_TIMEOUT));
    let call = Call {
        writes,
        bytes,
        deadline,
        outcome: sender,
        cleanup,
    };
    let waiting = Waiting {
        lanes,
        engine,
        key,
        outcome,
    };
    let timed_out = || Err(first.with_write(|write| engine.timeout_error(write)));
    // Boxed because it is rare: the future of a call that runs at once stays small.
    match Box::pin(waiting.wait(call, guard, is_alone)).await? {
        Some(Outcome::Done(written)) => written.map(results),
        Some(Outcome::RunAlone) => {
            let result = timeout_at(deadline, alone).await;
            result.unwrap_or_else(|_| timed_out())
        }
        None => timed_out(),
    }
}

fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(LONGEST_WAIT)
}

/// The caller's side of a call. Dropping it withdraws the call.
struct Waiting<'c, E: Batches> {
    lanes: &'c Arc<Lanes>,
    engine: &'c E,
    key: Key,
    outcome: oneshot::Receiver<Outcome>,
}

impl<E: Batches> Waiting<'_, E> {
    /// Waits for the outcome, and starts batches when the lane is free. Returns `None` at the deadline.
    async fn wait(
        mut self,
        call: Call,
        guard: Option<LaneGuard>,
        is_alone: bool,
    ) -> Result<Option<Outcome>> {
        let deadline = call.deadline;
        let (lane_is_free, mut guard) = match guard {
            Some(guard) if is_alone => {
                let lane_is_free = self.lanes.free_signal(self.key);
                let batch = run_batch(self.engine.clone(), guard, Some(call));
                timeout_at(deadline, callers_runtime()?.run_to_end(batch))
                    .await
                    .ok();
                (lane_is_free, None)
            }
            guard => {
                let (lane_is_free, taken) = self.lanes.add(self.key, call, guard.is_some())?;
                (lane_is_free, guard.or(taken))
            }
        };
        loop {
            if let Some(guard) = guard {
                self.start(guard)?;
            }
            let check_at = deadline.min(Instant::now() + CHECK_INTERVAL);
            tokio::select! {
                biased;
                outcome = &mut self.outcome => return outcome.map(Some).map_err(|_| Error::runtime_shut_down()),
                _ = async { timeout_at(check_at, lane_is_free.notified()).await } => {}
            }
            if Instant::now() >= deadline {
                return self.lanes.blocked_by(self.key).map_or(Ok(None), Err);
            }
            // Callers of one batch return together: let them all enter the lane.
            yield_now().await;
            guard = self.lanes.take(self.key);
        }
    }

    fn start(&self, guard: LaneGuard) -> Result<()> {
        let batching = self.engine.batching();
        let batch = run_batch(self.engine.clone(), guard, None);
        if batching.inline {
            // It waits only before it has taken any call, so it can end when they may all have gone.
            let limited =
                async move { drop(timeout_at(deadline_after(batching.timeout), batch).await) };
            background_runtime(&self.lanes.background)?.start_here(limited);
        } else {
            let others_follow = self.lanes.is_concurrent();
            callers_runtime()?.spawn(async move {
                if others_follow {
                    yield_now().await;
                }
                batch.await;
            });
        }
        Ok(())
    }
}

impl<E: Batches> Drop for Waiting<'_, E> {
    fn drop(&mut self) {
        if self.outcome.is_terminated() {
            return;
        }
        self.outcome.close();
        release_untaken(self.lanes, self.engine, self.outcome.try_recv().ok());
        self.lanes.remove_dropped(self.key);
    }
}
