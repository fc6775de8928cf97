//! When to renew one job's lease, and when to give it up.

use std::time::{Duration, Instant};

/// Longest delay before a failed heartbeat is retried.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Retries get more frequent as the lease runs out, but always assume that this much is left.
const MIN_REMAINING: Duration = Duration::from_millis(500);

/// Retry delay while the engine has paused lease expiry. It resumes half a second after the
/// blocking transaction ends, and the heartbeat has to get in before that.
const PAUSED_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The result of a heartbeat for one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Renewal {
    Renewed,
    /// The job was cancelled, or its lease had already expired.
    Refused,
    /// A transaction has locked the job's row, so no other worker can claim it either.
    RowLocked,
    /// A transaction holds SQLite's only writer. No lease expires during that time.
    ExpiryPaused,
    /// The database returned an error or didn't answer.
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Lease {
    pub(super) duration: Duration,
    interval: Duration,
    pub(super) renew_at: Instant,
    /// Counted from when the request was sent, so never later than the deadline in the database.
    pub(super) expires_at: Instant,
    /// When we last had reason to think that the job was cancelled. A heartbeat that was already in
    /// flight at that time doesn't settle the question.
    pub(super) doubted_at: Option<Instant>,
    /// When the running handler reaches its run limit.
    pub(super) time_out_at: Option<Instant>,
    /// When heartbeats stop for a handler that ignores its run limit. A handler that blocks its
    /// thread can't be dropped, so letting the lease expire is the only way to free the job.
    pub(super) abandon_at: Option<Instant>,
}

impl Lease {
    /// Renews after a quarter to a third of the lease, which leaves time for retries. `jitter`,
    /// from 0 to 1, spreads the heartbeats of different workers.
    pub(crate) fn new(duration: Duration, sent_at: Instant, jitter: f64) -> Self {
        let interval = duration.mul_f64(0.25 + jitter / 12.0);
        Self {
            duration,
            interval,
            renew_at: sent_at + interval,
            expires_at: sent_at + duration,
            doubted_at: None,
            time_out_at: None,
            abandon_at: None,
        }
    }

    pub(super) fn is_abandoned(&self, now: Instant) -> bool {
        self.abandon_at.is_some_and(|at| at <= now)
    }

    /// Schedules the next heartbeat. Returns `false` if the lease is lost.
    pub(super) fn apply(&mut self, renewal: Renewal, sent_at: Instant, now: Instant) -> bool {
        let remaining = (self.expires_at - sent_at).max(MIN_REMAINING);
        self.renew_at = match renewal {
            Renewal::Renewed => {
                self.expires_at = sent_at + self.duration;
                let doubted_at = self.doubted_at.filter(|at| *at > sent_at);
                doubted_at.unwrap_or(sent_at + self.interval)
            }
            Renewal::RowLocked => sent_at + MAX_RETRY_DELAY.min(remaining / 4),
            Renewal::ExpiryPaused => sent_at + PAUSED_RETRY_DELAY,
            Renewal::Failed if now < self.expires_at => {
                (sent_at + MAX_RETRY_DELAY.min(remaining / 2)).min(self.expires_at)
            }
            Renewal::Failed | Renewal::Refused => return false,
        };
        true
    }
}
