//! One attempt at one job: its span, the `around` wrapper, panics, cancellation and the run limit.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::{sleep, timeout};
use tracing::Instrument as _;

use crate::engine::{Engine, LONGEST_WAIT};
use crate::lock::held::outside_locks;
use crate::worker::failure::catch_panic;
use crate::worker::handler::AttemptResult;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::run_limit::RunLimit;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::setup::warn_if_long;

/// How often to check whether a handler that has cancelled its own job may still commit.
const OWN_CANCEL_CHECK: Duration = Duration::from_millis(250);

/// How often a cancelled handler's lease is checked. This is far below the shortest lease, one second.
const LOST_LEASE_CHECK: Duration = Duration::from_millis(50);

/// How often a wait wakes to push the paused run limit back. If the handler stops polling the wait,
/// the limit resumes by itself.
const PAUSE_STEP: Duration = Duration::from_millis(100);

/// While the limit is paused, the background thread tolerates a blocked runtime for this long.
/// This handler is only waiting, so some other task must be the one that blocks.
const PAUSE_TOLERANCE: Duration = Duration::from_secs(30);

/// Runs `handler` as an attempt at `job`, which must have passed the gate.
pub(crate) async fn run<E: Engine>(
    tracker: &Tracker<E>,
    claimed: &ClaimedJob,
    handler: impl Future<Output = AttemptResult> + Send + 'static,
) -> AttemptResult {
    claimed.warn_if_lease_is_short(&tracker.shared);
    let shared = Arc::clone(&tracker.shared);
    let job = Arc::clone(&claimed.job);
    let reports = Arc::clone(&claimed.reports);
    let work = catch_panic(async move {
        let span = shared.process_span(&job.queue, job.id, job.attempts, &job.headers);
        let result = handler.instrument(span).await;
        result.map_err(|failure| reports.permanent_if_from_output(failure))
    });
    let Some(around) = &tracker.shared.around else {
        return supervise(tracker, claimed, pin!(work)).await;
    };
    let work = Box::pin(outside_locks(work));
    let wrapped = async { around(Arc::clone(&claimed.job), work).await };
    supervise(tracker, claimed, pin!(catch_panic(wrapped))).await
}

/// Once the token is cancelled, the handler has `abort_after` to return, and a result returned in
/// that time counts as usual. After that its future is dropped, which rolls back its transaction.
async fn supervise<E: Engine>(
    tracker: &Tracker<E>,
    job: &ClaimedJob,
    mut work: impl Future<Output = AttemptResult> + Unpin,
) -> AttemptResult {
    let limit = job.run_limit.as_ref();
    let _clear_limit = limit.map(|limit| {
        limit.set_remaining(limit.duration);
        set_background_limit(tracker, job, Some(limit.duration));
        OnDrop(|| set_background_limit(tracker, job, None))
    });
    tokio::select! {
        biased;
        result = &mut work => return result,
        () = async { job.token().wait().await } => {}
        Some(()) = OptionFuture::from(limit.map(RunLimit::reached)) => job.token().cancel(),
        never = warn_if_long(&tracker.shared, &job.job.queue, None), if limit.is_none() => match never {},
    }
    while job.has_own_cancel()
        && !tracker.shared.cancel.is_cancelled()
        && limit.is_none_or(|limit| !limit.remaining().is_zero())
    {
        if let Ok(result) = timeout(OWN_CANCEL_CHECK, &mut work).await {
            return result;
        }
    }
    let deadline = Box::pin(timeout(
        tracker.shared.limits.abort,
        compensations_may_start(tracker, job),
    ));
    tokio::select! {
        biased;
        result = work => return result,
        _ = deadline => {}
    }
    if tracker.shared.cancel.is_cancelled() && job.lost_lease_end.get().is_none() {
        // The producer is about to abort all slots, and releases their jobs in one statement.
        return pending().await;
    }
    match limit.filter(|limit| limit.remaining().is_zero()) {
        Some(limit) => Err(format!("timed out after {:?}", limit.duration).into()),
        None => Err("the attempt was cancelled".into()),
    }
}

/// Waits for the end of the lost lease of a saga or its child. If the handler ran any longer, its step
/// could take effect after the compensation.
async fn compensations_may_start<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) {
    if !job.may_be_compensated() {
        return pending().await;
    }
    loop {
        match job.lost_lease_end.get() {
            Some(end) => return sleep(end.saturating_duration_since(tracker.shared.now())).await,
            None => sleep(LOST_LEASE_CHECK).await,
        }
    }
}

/// Awaits something that shouldn't count against the run limit, such as a transaction permit.
pub(crate) async fn with_limit_paused<E: Engine, T>(
    tracker: &Tracker<E>,
    job: &ClaimedJob,
    wait: impl Future<Output = T>,
) -> T {
    let mut wait = pin!(wait);
    let Some(limit) = &job.run_limit else {
        return wait.await;
    };
    let remaining = limit.remaining();
    // Takes back the time granted in advance, even if the handler drops this future.
    let _resume = OnDrop(|| {
        let remaining = remaining.min(limit.remaining());
        limit.set_remaining(remaining);
        set_background_limit(tracker, job, Some(remaining));
    });
    // After a blocked thread, the run limit and the timeout below are both overdue, and either may
    // fire first. `supervise` polls the handler before it checks the limit, so extend it on every poll.
    let mut wait = poll_fn(|context| {
        limit.set_remaining(remaining + 2 * PAUSE_STEP);
        wait.as_mut().poll(context)
    });
    loop {
        set_background_limit(tracker, job, Some(remaining + PAUSE_TOLERANCE));
        if let Ok(value) = timeout(PAUSE_STEP, &mut wait).await {
            limit.set_remaining(remaining);
            return value;
        }
    }
}

/// Starts the run limit afresh, unless the attempt has been told to stop. Don't call this while the limit is paused.
pub(crate) fn renew_limit<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) {
    if let Some(limit) = &job.run_limit
        && !job.token().is_cancelled()
    {
        limit.set_remaining(limit.duration);
        set_background_limit(tracker, job, Some(limit.duration));
    }
}

fn set_background_limit<E: Engine>(
    tracker: &Tracker<E>,
    job: &ClaimedJob,
    remaining: Option<Duration>,
) {
    let at = remaining.map(|remaining| tracker.shared.now() + remaining);
    let abort_after = tracker.shared.limits.abort.min(LONGEST_WAIT);
    tracker.update(|state| state.set_run_limit(job.key(), at, abort_after));
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
