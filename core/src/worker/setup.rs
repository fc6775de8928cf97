//! Warnings about setups that raise no error but don't do what the application expects.
//!
//! A worker's configuration alone proves nothing, because another process may send the jobs.
//! Each warning therefore waits for evidence, and is logged at most once in
//! a worker's lifetime. Test drains log none of them.

use std::convert::Infallible;
use std::future::pending;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Shared;
use super::warned::Warning;
use crate::engine::{Engine, Job, locked};
use crate::name;
use crate::options::QueueOpts;
use crate::queue::Queue;
use crate::times::HOUR;

/// How many jobs must have the default retry options. A single job may have been given a
/// `max_attempts` that happens to equal the default.
const JOBS_WITH_DEFAULTS: i32 = 3;

/// How long a handler without a `run_limit` runs before we suspect that it hangs.
const LONG_RUN: Duration = HOUR;

/// `max_attempts`, `backoff_base_s` and `backoff_max_s`.
type RetryOptions = (i64, i64, Option<i64>);

/// Checks that the retry options on a worker's queue handle are also set where jobs are sent.
pub(super) struct RetryCheck {
    handle: RetryOptions,
    defaults: RetryOptions,
    started_at: Instant,
    /// How many more jobs with the defaults cause the warning. The check is over at zero or below.
    jobs_left: AtomicI32,
}

impl RetryCheck {
    pub(super) fn new<E: Engine>(shared: &Shared<E>, queue: &Queue<E>) -> Self {
        let opts = match name::outbox_of(queue.shared_name()) {
            Some(_) => QueueOpts::outbox(),
            None => QueueOpts::default(),
        };
        let defaults = (opts.max_attempts, opts.backoff_base_s, opts.backoff_max_s);
        let own = queue.settings;
        let handle = (own.max_attempts, own.backoff_base_s, own.backoff_max_s);
        let is_needed = handle != defaults && !is_drain(shared);
        Self {
            handle,
            defaults,
            started_at: shared.now(),
            jobs_left: AtomicI32::new(if is_needed { JOBS_WITH_DEFAULTS } else { 0 }),
        }
    }

    pub(super) fn observe(&self, job: &Job, claimed_at: Instant) {
        if self.jobs_left.load(Ordering::Relaxed) <= 0 {
            return;
        }
        let options = (job.max_attempts, job.backoff_base_s, job.backoff_max_s);
        if options == self.handle {
            // A sender has the same options, so other jobs differ on purpose.
            self.jobs_left.store(0, Ordering::Relaxed);
        } else if options == self.defaults
            && self.is_newly_sent(job, claimed_at)
            && self.jobs_left.fetch_sub(1, Ordering::Relaxed) == 1
        {
            tracing::warn!(
                queue = job.queue.as_str(),
                id = job.id,
                "retry options on a worker's queue handle have no effect: set them on the handle or schedule that sends the jobs"
            );
        }
    }

    /// Returns whether this is the first claim of a job that was sent after the worker started.
    /// Older jobs and requeued ones, which have a `run_id`, may predate a change of the options.
    fn is_newly_sent(&self, job: &Job, claimed_at: Instant) -> bool {
        let uptime = claimed_at.saturating_duration_since(self.started_at);
        let uptime_s = i64::try_from(uptime.as_secs()).unwrap_or(i64::MAX);
        let age_s = job.claimed_at.map(|at| at.saturating_sub(job.created_at));
        job.claims == 1 && job.run_id.is_none() && age_s.is_some_and(|age_s| age_s < uptime_s)
    }
}

fn is_first<E: Engine>(shared: &Shared<E>, warning: Warning, destination: &str) -> bool {
    !is_drain(shared) && locked(&shared.warned.0).insert((warning, destination.to_owned()))
}

/// Warns if a saga's handler would get less than `abort_after` to return. A third of the lease can
/// pass before a heartbeat finds that the job was deleted.
pub(super) fn warn_if_lease_is_short<E: Engine>(shared: &Shared<E>, job: &Job, lease: Duration) {
    if lease * 2 / 3 < shared.limits.abort && is_first(shared, Warning::ShortLease, &job.queue) {
        tracing::warn!(
            queue = job.queue.as_str(),
            lease_s = job.visibility_timeout_s,
            "a deleted saga's handler is dropped when its lease ends, which can be before `abort_after`: lengthen the `lease`"
        );
    }
}

/// Warns if it is still being polled after [`LONG_RUN`]. Never returns.
///
/// Poll this after the handler, so that no timer is set for one that returns at once. `destination`
/// is the queue or stream.
pub(super) async fn warn_if_long<E: Engine>(
    shared: &Shared<E>,
    destination: &str,
    consumer: Option<&str>,
) -> Infallible {
    // In a test with paused Tokio time, the timer would fire as soon as a handler waited for I/O.
    if !is_drain(shared) {
        sleep(LONG_RUN).await;
        let warning = Warning::LongHandler {
            consumer: consumer.map(str::to_owned),
        };
        if is_first(shared, warning, destination) {
            tracing::warn!(
                destination,
                consumer,
                "a handler has run for an hour and may be stuck: set `run_limit` on its source"
            );
        }
    }
    pending().await
}

fn is_drain<E: Engine>(shared: &Shared<E>) -> bool {
    shared.failures.is_some()
}
