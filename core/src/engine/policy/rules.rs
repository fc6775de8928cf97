//! The stored rules of a queue.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::options::{at_least, whole_seconds};

/// Longest period of a rate, a leap year.
const MAX_PERIOD_MS: i64 = 366 * 86_400_000;

/// Limits and retention that apply to every job in a queue, however it was enqueued. The default
/// policy is empty.
///
/// ```
/// use std::time::Duration;
///
/// let policy = alkstore::Policy::default().limit(20).rate(5, Duration::from_secs(1)).group_limit(1);
/// assert!(policy.is_limited());
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Policy {
    /// How many seconds to keep done jobs. With `None`, jobs are deleted when they are acked.
    pub keep_done_s: Option<i64>,
    /// Maximum number of jobs that can be claimed at the same time.
    pub limit: Option<i64>,
    /// Maximum number of claims in a period.
    pub rate: Option<Rate>,
    /// How many claims the rate limit allows at once after an idle period. `None` means 1.
    pub burst: Option<i64>,
    /// Maximum number of pending or claimed jobs per group.
    pub group_limit: Option<i64>,
    /// Whether a dead job stops its group from admitting more jobs.
    pub hold_on_dead: bool,
    /// The rate limit for each group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_rate: Option<Rate>,
    /// The lowest priority with which a suspended workflow resumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume_priority: Option<i64>,
    /// Whether a workflow stops counting towards `group_limit` during a wait.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub free_group_on_wait: bool,
    /// Whether a job stops counting towards `group_limit` during a backoff or snooze.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub free_group_on_retry: bool,
}

/// A number of claims in a period, see [`Policy::rate()`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rate {
    /// Number of claims.
    pub claims: i64,
    /// Period in milliseconds.
    pub period_ms: i64,
}

impl Rate {
    /// Creates a rate, for engines.
    #[must_use]
    pub fn new(claims: i64, period_ms: i64) -> Self {
        Self { claims, period_ms }
    }

    fn per(claims: i64, period: Duration) -> Self {
        let period_ms = i64::try_from(period.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
        Self { claims, period_ms }
    }

    fn check(self, argument: &'static str) -> Result<()> {
        at_least(argument, self.claims, 1)?;
        let reason = if !(1..=MAX_PERIOD_MS).contains(&self.period_ms) {
            "its period must be from 1 ms to 366 days"
        } else if self.claims > 1000 * self.period_ms {
            "it must be at most one million per second"
        } else {
            return Ok(());
        };
        Err(Error::InvalidArgument {
            argument,
            value: format!("{} in {} ms", self.claims, self.period_ms),
            reason: reason.into(),
        })
    }
}

impl Policy {
    /// Keeps done jobs and their outputs for this long after the ack, rounded up to whole seconds.
    #[must_use]
    pub fn keep_done(mut self, retention: Duration) -> Self {
        self.keep_done_s = Some(whole_seconds(retention));
        self
    }

    /// Limits how many jobs can be claimed at the same time, across all processes.
    #[must_use]
    #[doc(alias = "concurrency")]
    pub fn limit(mut self, claims: i64) -> Self {
        self.limit = Some(claims);
        self
    }

    /// Limits the queue to `claims` evenly spaced claims in any `period`, across all processes.
    ///
    /// Every attempt counts, including retries. The period is rounded up to whole milliseconds.
    #[must_use]
    #[doc(alias = "rate_limit")]
    pub fn rate(mut self, claims: i64, period: Duration) -> Self {
        self.rate = Some(Rate::per(claims, period));
        self
    }

    /// Lets the rate limit save up this many claims while the queue is idle. A period can then
    /// exceed the rate by `claims - 1`.
    #[must_use]
    pub fn burst(mut self, claims: i64) -> Self {
        self.burst = Some(claims);
        self
    }

    /// Limits how many jobs in each [group](crate::JobBuilder::group) can be pending or claimed at
    /// once. The rest wait in enqueue order. With a limit of 1, a group's jobs run sequentially.
    #[must_use]
    pub fn group_limit(mut self, jobs: i64) -> Self {
        self.group_limit = Some(jobs);
        self
    }

    /// Limits each [group](crate::JobBuilder::group) to `claims` claims in any `period`.
    ///
    /// This works like [`Policy::rate()`], but without bursts. A throttled group doesn't occupy a
    /// slot or delay other groups. Jobs without a group aren't limited.
    ///
    /// Every attempt counts, so a job whose retry is due [waits](crate::JobState::Waiting) again,
    /// at its previous position in the group. Like any waiting job, it can then be blocked by
    /// `hold_on_dead`, or by an earlier job that you requeue.
    ///
    /// ```
    /// let per_tenant = alkstore::Policy::default().group_rate(10, alkstore::MINUTE);
    /// ```
    #[must_use]
    pub fn group_rate(mut self, claims: i64, period: Duration) -> Self {
        self.group_rate = Some(Rate::per(claims, period));
        self
    }

    /// Blocks a group until its dead jobs are requeued or purged. By default, the group continues
    /// with its next job.
    #[must_use]
    pub fn hold_on_dead(mut self) -> Self {
        self.hold_on_dead = true;
        self
    }

    /// Raises a workflow's priority to at least this value when it suspends, so that it resumes
    /// ahead of a backlog of new jobs. The job keeps the raised priority.
    ///
    /// ```
    /// // New jobs have priority 0 by default.
    /// let finish_first = alkstore::Policy::default().resume_priority(1);
    /// ```
    #[must_use]
    pub fn resume_priority(mut self, priority: i64) -> Self {
        self.resume_priority = Some(priority);
        self
    }

    /// Lets a group's next job start while a workflow sleeps or waits for a signal or a child.
    /// Requires [`Policy::group_limit()`].
    ///
    /// The workflow becomes a [waiting](crate::JobState::Waiting) job. When its wait ends, it joins
    /// the back of the group like a delayed job, and resumes once the group has room. A workflow
    /// keeps its place in the queue of a by-key consumer. For backoffs, see [`Policy::free_group_on_retry()`].
    ///
    /// If [`Policy::resume_priority()`] is set too, a group admits resumed workflows, and other
    /// delayed jobs that are due, before its backlog.
    ///
    /// ```
    /// let per_tenant = alkstore::Policy::default().group_limit(5).free_group_on_wait();
    /// ```
    #[must_use]
    pub fn free_group_on_wait(mut self) -> Self {
        self.free_group_on_wait = true;
        self
    }

    /// Lets a group's next job start while a job backs off, is snoozed or waits for a step's next try.
    /// Requires [`Policy::group_limit()`].
    ///
    /// Use this for fairness between tenants, so that a few jobs that keep failing don't stop a tenant's
    /// other work. **It gives up the group's order:** the job becomes a [waiting](crate::JobState::Waiting)
    /// job, and joins the back of the group when its delay ends. So it can't be combined with
    /// [`Policy::hold_on_dead()`], and the queue of a by-key consumer ignores it.
    ///
    /// Nor can it be combined with [`Policy::resume_priority()`]. A workflow keeps its raised
    /// priority when it fails, so its retries would go before every tenant's new jobs.
    ///
    /// A job keeps its place after a shutdown or a crash. One that is already
    /// backing off when you set this keeps its place until it fails again.
    ///
    /// ```
    /// let per_tenant = alkstore::Policy::default().group_limit(5).free_group_on_wait().free_group_on_retry();
    /// ```
    #[must_use]
    pub fn free_group_on_retry(mut self) -> Self {
        self.free_group_on_retry = true;
        self
    }

    pub(crate) fn needs_workflows(&self) -> bool {
        self.resume_priority.is_some() || self.free_group_on_wait || self.free_group_on_retry
    }

    /// Returns `true` if a concurrency limit, rate limit or per-group rate limit is set.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.limit.is_some() || self.has_rate()
    }

    pub(crate) fn has_rate(&self) -> bool {
        self.rate.or(self.group_rate).is_some()
    }

    /// Returns `true` if nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn check(&self) -> Result<()> {
        let numbers = [
            ("keep_done", self.keep_done_s),
            ("limit", self.limit),
            ("burst", self.burst),
            ("group_limit", self.group_limit),
        ];
        for (argument, number) in numbers {
            at_least(argument, number.unwrap_or(1), 1)?;
        }
        self.rate.map_or(Ok(()), |rate| rate.check("rate"))?;
        (self.group_rate).map_or(Ok(()), |rate| rate.check("group_rate"))?;
        let (argument, value, reason) = match (self.rate, self.burst) {
            (None, Some(burst)) => ("burst", burst.to_string(), "it requires `rate` to be set"),
            _ if self.hold_on_dead && self.group_limit.is_none() => (
                "hold_on_dead",
                true.to_string(),
                "it requires `group_limit` to be set",
            ),
            _ if self.free_group_on_wait && self.group_limit.is_none() => (
                "free_group_on_wait",
                true.to_string(),
                "it requires `group_limit` to be set",
            ),
            _ if self.free_group_on_retry && self.group_limit.is_none() => (
                "free_group_on_retry",
                true.to_string(),
                "it requires `group_limit` to be set",
            ),
            _ if self.free_group_on_retry && self.hold_on_dead => (
                "free_group_on_retry",
                true.to_string(),
                "it lets later jobs overtake a failing one, which `hold_on_dead` is meant to prevent",
            ),
            _ if self.free_group_on_retry && self.resume_priority.is_some() => (
                "free_group_on_retry",
                true.to_string(),
                "with `resume_priority`, workflows that keep failing would starve new jobs; remove one of the two",
            ),
            _ => return Ok(()),
        };
        Err(Error::InvalidArgument {
            argument,
            value,
            reason: reason.into(),
        })
    }
}
