//! What this process's recent claims have shown about each queue.
//!
//! This decides whether to try the [quiet claim](super::quiet) or the
//! [shared poll](super::shared_poll) first. A wrong guess only costs a statement.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use alkstore::Job;
use alkstore::engine::locked;

use super::CombinedClaim;

/// The history is cleared beyond this size, so that short-lived queues can't leak memory.
const MAX_QUEUES: usize = 10_000;

/// A queue that is never quiet, for example because its jobs have an expiry, wastes one statement
/// per this many claims.
const MAX_BACKOFF: u32 = 64;

#[derive(Debug, Default)]
pub(crate) struct ClaimHistory(Mutex<HashMap<String, QueueHistory>>);

#[derive(Debug, Clone, Copy)]
pub(super) struct QueueHistory {
    /// Whether the queue had a policy when we last claimed a job.
    pub(super) has_policy: bool,
    pub(super) was_empty: bool,
    /// How many more claims must come back short before we try the quiet claim.
    countdown: u32,
    /// The countdown after the next failed try.
    backoff: u32,
    /// When the most recently started claim began, and its idle time.
    idle: Option<(Instant, Duration)>,
}

impl Default for QueueHistory {
    fn default() -> Self {
        Self {
            has_policy: false,
            was_empty: false,
            countdown: 1,
            backoff: 1,
            idle: None,
        }
    }
}

/// How a claim was served.
#[derive(Debug, Clone, Copy)]
pub(super) enum Served {
    /// The queue was quiet, and will be for this long unless it is woken.
    Quiet(Duration),
    /// The regular claim returned fewer jobs than were wanted.
    Short,
    Filled,
}

impl Served {
    pub(super) fn regular(jobs: &[Job], wanted: &CombinedClaim<'_>) -> Self {
        let claimed = i64::try_from(jobs.len()).unwrap_or(i64::MAX);
        match wanted.totals.last() {
            Some(total) if claimed < *total => Self::Short,
            _ => Self::Filled,
        }
    }
}

impl QueueHistory {
    pub(super) fn is_probably_quiet(&self) -> bool {
        self.countdown == 0
    }

    /// Returns what is left of the last claim's idle time.
    pub(super) fn idle_time(&self) -> Duration {
        let remaining = |(since, time): (Instant, Duration)| time.saturating_sub(since.elapsed());
        self.idle.map(remaining).unwrap_or_default()
    }

    pub(super) fn record_not_quiet(&mut self) {
        self.countdown = self.backoff;
        self.backoff = MAX_BACKOFF.min(2 * self.backoff);
    }

    pub(super) fn record(&mut self, started: Instant, jobs: &[Job], served: Served) {
        self.was_empty = jobs.is_empty();
        if let Some(job) = jobs.first() {
            self.has_policy = job.has_policy;
        }
        let mut idle_time = Duration::ZERO;
        match served {
            Served::Quiet(time) => {
                idle_time = time;
                self.backoff = 1;
            }
            Served::Short => self.countdown = self.countdown.saturating_sub(1),
            Served::Filled => {}
        }
        // Claims can finish out of order. An earlier one may not have seen the delayed job whose
        // wake prompted a later one, so it must not overwrite that claim's answer.
        if self.idle.is_none_or(|(latest, _)| started >= latest) {
            self.idle = Some((started, idle_time));
        }
    }
}

impl ClaimHistory {
    pub(super) fn get(&self, queue: &str) -> QueueHistory {
        locked(&self.0).get(queue).copied().unwrap_or_default()
    }

    pub(super) fn update(&self, queue: &str, change: impl FnOnce(&mut QueueHistory)) {
        let mut queues = locked(&self.0);
        if queues.len() > MAX_QUEUES {
            queues.clear();
        }
        change(queues.entry(queue.to_owned()).or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn an_earlier_claim_cannot_overwrite_a_later_claims_idle_time() {
        let earlier = Instant::now();
        let later = earlier + Duration::from_millis(1);
        let mut history = QueueHistory::default();
        history.record(later, &[], Served::Short);
        history.record(earlier, &[], Served::Quiet(HOUR));
        assert_eq!(history.idle_time(), Duration::ZERO);
    }

    #[test]
    fn a_queue_that_is_never_quiet_is_rarely_tried() {
        let tries = |served| {
            let mut history = QueueHistory::default();
            let mut tries = 0;
            for _ in 0..1000 {
                if history.is_probably_quiet() {
                    tries += 1;
                    history.record_not_quiet();
                }
                history.record(Instant::now(), &[], served);
            }
            tries
        };
        assert_eq!(tries(Served::Filled), 0);
        assert!((10..25).contains(&tries(Served::Short)));
    }
}
