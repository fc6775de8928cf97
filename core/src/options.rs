//! Options of queues, jobs and schedules, with their defaults.

pub(crate) mod backoff;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::headers::Headers;

/// Validated queue options, copied onto each job when it is enqueued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSettings {
    /// Lease duration in seconds.
    pub visibility_timeout_s: i64,
    /// Maximum number of attempts.
    pub max_attempts: i64,
    /// Initial retry backoff in seconds.
    pub backoff_base_s: i64,
    /// Maximum retry delay in seconds. `None` means one hour.
    pub backoff_max_s: Option<i64>,
    /// How long a dead job is kept, in seconds. `None` means forever.
    pub dead_letter_retention_s: Option<i64>,
}

impl JobSettings {
    /// Raises the attempts as [`QueueOpts::retry_for`] does. A backoff of zero becomes the default.
    pub(crate) fn extend_retries(&mut self, time: Duration) -> Result<()> {
        let mut opts = QueueOpts::default().retry_for(time);
        if self.backoff_base_s > 0 && self.backoff_max_s != Some(0) {
            (opts.backoff_base_s, opts.backoff_max_s) = (self.backoff_base_s, self.backoff_max_s);
        }
        (self.backoff_base_s, self.backoff_max_s) = (opts.backoff_base_s, opts.backoff_max_s);
        self.max_attempts = self.max_attempts.max(opts.attempts_for_retry_time()?);
        Ok(())
    }
}

/// Options for jobs sent through a queue handle.
///
/// These options are copied into each job when it is enqueued, so changing them doesn't affect
/// existing jobs. They aren't stored for the queue as a whole, unlike its [`Policy`](crate::Policy)
/// and whether it is paused.
///
/// ```
/// use std::time::Duration;
/// use alkstore::QueueOpts;
///
/// let opts = QueueOpts::default().lease(Duration::from_secs(30)).max_attempts(10);
/// assert_eq!(opts.visibility_timeout_s, 30);
/// assert_eq!(opts.backoff_base_s, 5);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueOpts {
    /// Lease duration in seconds. Must be at least 1. Defaults to 300.
    pub visibility_timeout_s: i64,
    /// Maximum number of attempts per job. Must be at least 1. Defaults to 3.
    ///
    /// Jobs get more attempts than this if [`QueueOpts::retry_for`] needs them.
    pub max_attempts: i64,
    /// Initial retry backoff in seconds. Defaults to 5, and 0 retries immediately.
    ///
    /// The backoff doubles with each attempt, and the actual delay is a random 50% to 100% of it.
    pub backoff_base_s: i64,
    /// Maximum retry delay in seconds. The default, `None`, means one hour. Setting this equal to
    /// `backoff_base_s` gives a constant delay without jitter.
    pub backoff_max_s: Option<i64>,
    /// How long a dead job is kept, in seconds. The default, `None`, means forever.
    pub dead_letter_retention_s: Option<i64>,
    /// Only converted to attempts in `settings`, because the backoff can change until then.
    retry_for_s: i64,
}

impl Default for QueueOpts {
    fn default() -> Self {
        Self {
            visibility_timeout_s: 300,
            max_attempts: 3,
            backoff_base_s: 5,
            backoff_max_s: None,
            dead_letter_retention_s: None,
            retry_for_s: 0,
        }
    }
}

impl QueueOpts {
    /// Returns the default options for an outbox: a 60-second lease and 5 attempts.
    #[must_use]
    pub fn outbox() -> Self {
        Self {
            visibility_timeout_s: 60,
            max_attempts: 5,
            ..Self::default()
        }
    }

    /// Sets the lease duration, rounded up to whole seconds.
    ///
    /// If a worker crashes, other workers can claim its jobs after this long. A running worker
    /// renews its leases, so handlers can take longer.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        self.visibility_timeout_s = whole_seconds(lease);
        self
    }

    /// Sets the maximum number of attempts of a job, unless [`QueueOpts::retry_for`] needs more.
    #[must_use]
    pub fn max_attempts(mut self, attempts: i64) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Allows enough attempts that a failing job is retried for at least `time`, rounded up to
    /// whole seconds.
    ///
    /// Use this for jobs that call another service. Without it, the default options give up within
    /// 15 seconds, and [`QueueOpts::outbox`] within 75.
    ///
    /// The order of the builder calls doesn't matter. The number of attempts is calculated from the
    /// final backoff settings, and if [`max_attempts`](QueueOpts::max_attempts()) is higher, that
    /// applies instead. Calling this again replaces `time`, and zero turns it off.
    ///
    /// Jobs store only the number of attempts, so `time` is not a deadline:
    ///
    /// - The calculation assumes the shortest delays that the jitter allows. Retries usually go on
    ///   about 50% longer. To stop at a fixed time, also set
    ///   [`expires`](crate::JobBuilder::expires) on the job.
    /// - Retries can end sooner if some skip their backoff: after a crash, after `run_now`, or
    ///   when the handler chooses the delay.
    /// - A `max_attempts` that is set on a job or a schedule overrides the calculated number.
    ///
    /// With a backoff of zero, no number of attempts is enough. Methods that use such options, such
    /// as [`Store::queue`](crate::Store::queue), return [`Error::InvalidArgument`].
    ///
    /// ```
    /// # use alkstore::{DAY, Engine, QueueOpts, Result, Store};
    /// # fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let mail = store.queue("mail", QueueOpts::default().retry_for(DAY))?;
    /// let bills = store.outbox_with("bills", QueueOpts::outbox().retry_for(3 * DAY))?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.retry_for_s = whole_seconds(time);
        self
    }

    /// Sets the initial retry backoff, rounded up to whole seconds.
    #[must_use]
    pub fn backoff_base(mut self, base: Duration) -> Self {
        self.backoff_base_s = whole_seconds(base);
        self
    }

    /// Sets the maximum retry delay, rounded up to whole seconds.
    ///
    /// ```
    /// use std::time::Duration;
    /// use alkstore::QueueOpts;
    ///
    /// // 30 s, 60 s, … up to 6 hours: 12 attempts take 7 to 15 hours.
    /// let opts = QueueOpts::default()
    ///     .max_attempts(12)
    ///     .backoff_base(Duration::from_secs(30))
    ///     .backoff_max(Duration::from_secs(6 * 3600));
    /// ```
    #[must_use]
    pub fn backoff_max(mut self, max: Duration) -> Self {
        self.backoff_max_s = Some(whole_seconds(max));
        self
    }

    /// Sets a constant retry delay, rounded up to whole seconds.
    ///
    /// ```
    /// use std::time::Duration;
    /// use alkstore::QueueOpts;
    ///
    /// let opts = QueueOpts::default().constant_backoff(Duration::from_secs(60));
    /// ```
    #[must_use]
    pub fn constant_backoff(self, delay: Duration) -> Self {
        self.backoff_base(delay).backoff_max(delay)
    }

    /// Sets how long dead jobs are kept, rounded up to whole seconds.
    ///
    /// A job that owes or blocks something stays until you requeue or purge it: a saga with outstanding
    /// compensations, a compensation, and a job that [holds its group](crate::Policy::hold_on_dead())
    /// or a by-key consumer's key.
    #[must_use]
    pub fn dead_letter_retention(mut self, retention: Duration) -> Self {
        self.dead_letter_retention_s = Some(whole_seconds(retention));
        self
    }

    /// Validates the options; [`Error::InvalidArgument`] names the one that is out of range.
    pub(crate) fn settings(&self) -> Result<JobSettings> {
        at_least("visibility_timeout_s", self.visibility_timeout_s, 1)?;
        at_least("max_attempts", self.max_attempts, 1)?;
        at_least("backoff_base_s", self.backoff_base_s, 0)?;
        if let Some(max) = self.backoff_max_s {
            at_least("backoff_max_s", max, 0)?;
        }
        if let Some(retention) = self.dead_letter_retention_s {
            at_least("dead_letter_retention_s", retention, 0)?;
        }
        Ok(JobSettings {
            visibility_timeout_s: self.visibility_timeout_s,
            max_attempts: self.max_attempts.max(self.attempts_for_retry_time()?),
            backoff_base_s: self.backoff_base_s,
            backoff_max_s: self.backoff_max_s,
            dead_letter_retention_s: self.dead_letter_retention_s,
        })
    }

    /// Returns the number of attempts that `retry_for` needs.
    fn attempts_for_retry_time(&self) -> Result<i64> {
        if self.retry_for_s == 0 {
            return Ok(1);
        }
        let (base, max) = (self.backoff_base_s, self.backoff_max_s);
        let attempts = backoff::attempts_to_retry_for(base, max, self.retry_for_s);
        attempts.ok_or_else(|| Error::InvalidArgument {
            argument: "retry_for",
            value: format!("{} s", self.retry_for_s),
            reason: "it needs a retry delay, but `backoff_base` or `backoff_max` is zero".into(),
        })
    }
}

/// Job options for the low-level API. Most applications should use
/// [`JobBuilder`](crate::JobBuilder).
///
/// Durations are added to the engine's current time truncated to a whole second, so a job may
/// become ready or expire up to a second early.
///
/// ```
/// use std::time::Duration;
/// use alkstore::EnqueueOpts;
///
/// let opts = EnqueueOpts::default().delay(Duration::from_millis(1500)).priority(10);
/// assert_eq!(opts.delay, Some(2), "durations round up to whole seconds");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnqueueOpts {
    /// Seconds from the enqueue until the job is ready. Takes precedence over `run_at`.
    pub delay: Option<i64>,
    /// Unix time in seconds at which the job becomes ready.
    pub run_at: Option<i64>,
    /// Priority; higher is claimed first. Default 0.
    pub priority: i64,
    /// Overrides the queue's maximum number of attempts. Must be at least 1.
    pub max_attempts: Option<i64>,
    /// Seconds from the enqueue until the job expires, or `None` for no expiry. A job that expires
    /// without being acked becomes dead.
    pub expires: Option<i64>,
    /// Headers of the job.
    pub headers: Headers,
    /// Group of the job within its queue.
    pub group: Option<String>,
}

impl EnqueueOpts {
    /// Makes the job ready after `delay`, rounded up to whole seconds.
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.delay = Some(whole_seconds(delay));
        self
    }

    /// Makes the job ready at the given Unix time in seconds.
    #[must_use]
    pub fn run_at(mut self, unix_s: i64) -> Self {
        self.run_at = Some(unix_s);
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i64) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the maximum number of attempts of this job.
    #[must_use]
    pub fn max_attempts(mut self, attempts: i64) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Sets the time until the job expires, rounded up to whole seconds.
    #[must_use]
    pub fn expires(mut self, expires: Duration) -> Self {
        self.expires = Some(whole_seconds(expires));
        self
    }

    /// Sets a header.
    ///
    /// ```
    /// use alkstore::EnqueueOpts;
    ///
    /// let opts = EnqueueOpts::default().header("tenant", "acme");
    /// assert_eq!(opts.headers.get("tenant"), Some("acme"));
    /// ```
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Puts the job in a group, such as a tenant or an account. The name can be up to 255 bytes.
    ///
    /// The job is [waiting](crate::JobState::Waiting) until a claim finds that the group has room
    /// for it. There is always room unless the queue's [`Policy`](crate::Policy) has a
    /// `group_limit`, a `group_rate` or `hold_on_dead`.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Validates the options.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        check_attempts(self.max_attempts)
    }

    /// Returns the queue's settings with this job's options applied.
    #[inline]
    pub(crate) fn over(&self, queue: JobSettings) -> JobSettings {
        override_attempts(queue, self.max_attempts)
    }
}

/// Options for the jobs that a schedule enqueues.
///
/// ```
/// use alkstore::ScheduleOpts;
///
/// assert_eq!(ScheduleOpts::default().priority(5).priority, 5);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleOpts {
    /// Priority of the jobs. Default 0.
    pub priority: i64,
    /// Overrides the maximum number of attempts in `queue_opts`. Must be at least 1.
    pub max_attempts: Option<i64>,
    /// Seconds from when the schedule fires until the job expires, or `None` for no expiry.
    pub expires: Option<i64>,
    /// Queue options for the jobs. Defaults to [`QueueOpts::default`].
    pub queue_opts: QueueOpts,
}

impl ScheduleOpts {
    /// Sets the queue options for the jobs. [`ScheduleOpts::max_attempts`] takes precedence.
    ///
    /// The scheduler doesn't enqueue through a queue handle, so options set on a handle don't
    /// apply.
    ///
    /// ```
    /// use std::time::Duration;
    /// use alkstore::{QueueOpts, ScheduleOpts};
    ///
    /// let hourly = QueueOpts::default().constant_backoff(Duration::from_secs(3600));
    /// let opts = ScheduleOpts::default().queue_opts(hourly);
    /// ```
    #[must_use]
    pub fn queue_opts(mut self, opts: QueueOpts) -> Self {
        self.queue_opts = opts;
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i64) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the maximum number of attempts of a job.
    #[must_use]
    pub fn max_attempts(mut self, attempts: i64) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Sets the time until a job expires, rounded up to whole seconds.
    #[must_use]
    pub fn expires(mut self, expires: Duration) -> Self {
        self.expires = Some(whole_seconds(expires));
        self
    }

    /// Returns the settings of `queue_opts` with the other options applied.
    pub(crate) fn settings(&self) -> Result<JobSettings> {
        check_attempts(self.max_attempts)?;
        let settings = self.queue_opts.settings()?;
        Ok(override_attempts(settings, self.max_attempts))
    }
}

#[inline]
fn check_attempts(attempts: Option<i64>) -> Result<()> {
    match attempts {
        Some(attempts) => at_least("max_attempts", attempts, 1),
        None => Ok(()),
    }
}

#[inline]
fn override_attempts(settings: JobSettings, attempts: Option<i64>) -> JobSettings {
    JobSettings {
        max_attempts: attempts.unwrap_or(settings.max_attempts),
        ..settings
    }
}

/// Returns [`Error::InvalidArgument`] if `value` is below `least`, which is 0 or 1.
#[inline]
pub(crate) fn at_least(argument: &'static str, value: i64, least: i64) -> Result<()> {
    if value >= least {
        return Ok(());
    }
    let reason = if least == 0 {
        "it must not be negative"
    } else {
        "it must be at least 1"
    };
    Err(Error::InvalidArgument {
        argument,
        value: value.to_string(),
        reason: reason.into(),
    })
}

/// Converts a duration to whole seconds, rounded up, at most `i64::MAX`.
pub(crate) fn whole_seconds(duration: Duration) -> i64 {
    let up = u64::from(duration.subsec_nanos() > 0);
    i64::try_from(duration.as_secs().saturating_add(up)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DAY, HOUR, MINUTE, SECOND};
    use rstest::rstest;

    #[rstest]
    #[case(QueueOpts::default().retry_for(HOUR), 12)]
    #[case(QueueOpts::default().retry_for(DAY), 58)]
    #[case(QueueOpts::outbox().retry_for(3 * DAY), 154)]
    // Three attempts have 8 s of delays, of which the truncated clock can take almost one.
    #[case(QueueOpts::default().retry_for(7 * SECOND), 3)]
    #[case(QueueOpts::default().retry_for(8 * SECOND), 4)]
    #[case(QueueOpts::default().retry_for(HOUR).constant_backoff(MINUTE), 62)]
    #[case(QueueOpts::default().constant_backoff(MINUTE).retry_for(HOUR), 62)]
    #[case(QueueOpts::default().retry_for(HOUR).max_attempts(1), 12)]
    #[case(QueueOpts::default().max_attempts(1).retry_for(HOUR), 12)]
    #[case(QueueOpts::default().retry_for(HOUR).max_attempts(99), 99)]
    #[case(QueueOpts::default().max_attempts(99).retry_for(HOUR), 99)]
    #[case(QueueOpts::default().retry_for(DAY).retry_for(HOUR), 12)]
    #[case(QueueOpts::default().max_attempts(1).retry_for(Duration::ZERO), 1)]
    #[case(QueueOpts::default().backoff_base(Duration::ZERO).retry_for(Duration::ZERO), 3)]
    #[case(QueueOpts::default().constant_backoff(SECOND).retry_for(Duration::MAX), i64::MAX)]
    #[case(QueueOpts { backoff_max_s: Some(2), ..QueueOpts::default().retry_for(MINUTE) }, 32)]
    fn retry_for_raises_the_attempts(#[case] opts: QueueOpts, #[case] attempts: i64) {
        assert_eq!(opts.settings().unwrap().max_attempts, attempts);
    }

    #[rstest]
    #[case(Duration::ZERO, 0)]
    #[case(Duration::from_nanos(1), 1)]
    #[case(Duration::from_secs(1), 1)]
    #[case(Duration::from_millis(1001), 2)]
    #[case(Duration::MAX, i64::MAX)]
    fn durations_round_up(#[case] duration: Duration, #[case] seconds: i64) {
        assert_eq!(whole_seconds(duration), seconds);
    }

    #[rstest]
    #[case(QueueOpts { visibility_timeout_s: 0, ..QueueOpts::default() })]
    #[case(QueueOpts { max_attempts: 0, ..QueueOpts::default() })]
    #[case(QueueOpts { backoff_base_s: -1, ..QueueOpts::default() })]
    #[case(QueueOpts { backoff_max_s: Some(-1), ..QueueOpts::default() })]
    #[case(QueueOpts { dead_letter_retention_s: Some(-1), ..QueueOpts::default() })]
    #[case(QueueOpts::default().retry_for(HOUR).backoff_base(Duration::ZERO))]
    #[case(QueueOpts::default().backoff_max(Duration::ZERO).retry_for(HOUR))]
    fn senseless_queue_options_are_refused(#[case] opts: QueueOpts) {
        assert!(matches!(
            opts.settings(),
            Err(Error::InvalidArgument { .. })
        ));
    }
}
