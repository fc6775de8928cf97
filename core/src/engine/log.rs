//! Rate-limited logging of unsuccessful attempts.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::{Job, MAX_ATTEMPTS_EXCEEDED};
use crate::payload::OTHER_TYPE;
use crate::runtime::locked;

/// Maximum number of lines for one queue and kind in a [`WINDOW`].
const MAX_LINES: u64 = 20;
const WINDOW: Duration = Duration::from_secs(60);

/// Once this many windows are tracked, the expired ones are evicted.
const MAX_WINDOWS: usize = 1024;

/// Room for a chain of causes, but well below the line limits of log collectors.
const MAX_ERROR_BYTES: usize = 4096;

const LEASE_EXPIRED: &str =
    "the lease expired: the worker crashed, hung, or could not reach the database";

/// The kind of event to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Report {
    Retried,
    /// A try of a `try_step` failed, and isn't the last.
    FailedTry,
    /// A handler doesn't match its workflow's stored steps.
    Refused,
    Dead,
    Lost,
    /// The handler's transaction couldn't begin, or backed off from another transaction's lock.
    Interrupted,
    /// The previous attempt's lease expired.
    LeaseExpired,
    /// Several leases in a row have expired, so the job waits for its backoff.
    KeepsLapsing,
    OutputDropped,
}

/// Logs attempt outcomes, rate-limited per queue and kind. The first line in a new window reports
/// how many lines were suppressed.
#[derive(Debug, Default)]
pub(crate) struct AttemptLog(Mutex<HashMap<(String, Report), (Instant, u64)>>);

impl AttemptLog {
    /// Logs an attempt's outcome. `attempt` can differ from `job.attempts`, because completing a
    /// workflow step resets the count.
    pub(crate) fn log(&self, report: Report, job: &Job, attempt: i64, cause: &str) {
        let mut windows = locked(&self.0);
        if windows.len() >= MAX_WINDOWS {
            windows.retain(|_, (since, _)| since.elapsed() < WINDOW);
        }
        let window = windows.entry((job.queue.clone(), report));
        let (since, lines) = window.or_insert((Instant::now(), 0));
        let mut left_out = 0;
        if since.elapsed() >= WINDOW {
            left_out = lines.saturating_sub(MAX_LINES);
            *since = Instant::now();
            *lines = 0;
        }
        *lines += 1;
        if *lines <= MAX_LINES {
            drop(windows);
            write(report, &job.queue, job.id, attempt, cause, left_out);
        }
    }
}

/// Logs the jobs that an engine moved to dead storage during a claim.
///
/// Each entry is a job's id, attempt count and last error. Only the first 20 jobs are logged.
///
/// ```
/// use alkstore::engine::{MAX_ATTEMPTS_EXCEEDED, log_deaths};
///
/// log_deaths("mail", &[(17, 3, MAX_ATTEMPTS_EXCEEDED.to_owned())]);
/// ```
pub fn log_deaths(queue: &str, jobs: &[(i64, i64, String)]) {
    let mut left_out = (jobs.len() as u64).saturating_sub(MAX_LINES);
    for ((id, attempt, error), _) in jobs.iter().zip(0..MAX_LINES) {
        let cause = if error == MAX_ATTEMPTS_EXCEEDED {
            LEASE_EXPIRED
        } else {
            error
        };
        write(
            Report::Dead,
            crate::telemetry::shown(queue),
            *id,
            *attempt,
            cause,
            std::mem::take(&mut left_out),
        );
    }
}

/// Prepares a handler's error for logging. This removes the cause of a decoding error, which may
/// quote the payload, and shortens a long message.
pub(crate) fn loggable(error: &str) -> Cow<'_, str> {
    let cause = error.find(OTHER_TYPE).map(|start| start + OTHER_TYPE.len());
    let error = &error[..cause.unwrap_or(error.len())];
    if error.len() <= MAX_ERROR_BYTES {
        return error.into();
    }
    let start = (0..=MAX_ERROR_BYTES).rev().find_map(|end| error.get(..end));
    format!(
        "{}… ({} bytes in all)",
        start.unwrap_or_default(),
        error.len()
    )
    .into()
}

fn write(report: Report, queue: &str, id: i64, attempt: i64, cause: &str, left_out: u64) {
    let cause = &*loggable(cause);
    let left_out = (left_out > 0).then_some(left_out);
    match report {
        Report::Retried => {
            tracing::warn!(
                queue,
                id,
                attempt,
                cause,
                left_out,
                "a job failed and will be retried"
            );
        }
        Report::FailedTry => {
            let tries = attempt;
            tracing::warn!(
                queue,
                id,
                tries,
                cause,
                left_out,
                "a step failed and will be retried"
            );
        }
        Report::Refused => {
            tracing::error!(queue, id, cause, left_out, "a workflow waits for a deploy");
        }
        Report::Dead => {
            tracing::error!(queue, id, attempt, cause, left_out, "a job is dead");
        }
        Report::Lost => {
            tracing::warn!(queue, id, attempt, cause, left_out, "a claim was lost");
        }
        Report::Interrupted => {
            tracing::warn!(
                queue,
                id,
                attempt,
                cause,
                left_out,
                "a job could not start or commit; the attempt is not counted"
            );
        }
        Report::OutputDropped => {
            tracing::warn!(
                queue,
                id,
                attempt,
                cause,
                left_out,
                "a job's output may not have been saved"
            );
        }
        Report::KeepsLapsing => {
            tracing::error!(
                queue,
                id,
                attempt,
                cause,
                left_out,
                "a job may be crashing its worker"
            );
        }
        Report::LeaseExpired => {
            let cause = LEASE_EXPIRED;
            tracing::warn!(queue, id, attempt, cause, left_out, "a job runs again");
        }
    }
}
