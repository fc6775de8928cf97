//! The stored rules of a queue.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::options::{at_least, whole_seconds};

/// Longest period of a rate, a leap year.
const MAX_PERIOD_MS: i64 = 366 * 86_400_000;

/// Rules for every job of a queue, however it was enqueued. The default has none.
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
    /// Seconds for which a done job is kept; `None` deletes it with its ack.
    pub keep_done_s: Option<i64>,
    /// Maximum number of claims at the same time.
    pub limit: Option<i64>,
    /// Maximum number of claims in a period.
    pub rate: Option<Rate>,
    /// Number of claims that the rate allows at once after a pause; `None` is 1.
    pub burst: Option<i64>,
    /// Maximum number of open jobs of each group.
    pub group_limit: Option<i64>,
    /// A group opens no job while it has a dead one.
    pub hold_on_dead: bool,
    /// Maximum number of claims of each group in a period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_rate: Option<Rate>,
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
            "it must be at most a million in a second"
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
    /// Keeps done jobs and their outputs for this time from their ack, rounded up to whole seconds.
    #[must_use]
    pub fn keep_done(mut self, retention: Duration) -> Self {
        self.keep_done_s = Some(whole_seconds(retention));
        self
    }

    /// Allows this many claims at the same time, over all processes.
    #[must_use]
    pub fn limit(mut self, claims: i64) -> Self {
        self.limit = Some(claims);
        self
    }

    /// Allows this many claims in any period, spaced evenly over all processes. The period is rounded up to whole
    /// milliseconds. Each attempt is a claim.
    #[must_use]
    pub fn rate(mut self, claims: i64, period: Duration) -> Self {
        self.rate = Some(Rate::per(claims, period));
        self
    }

    /// Lets a rate save up this many claims during a pause. A period can then have `claims - 1` more than the rate.
    #[must_use]
    pub fn burst(mut self, claims: i64) -> Self {
        self.burst = Some(claims);
        self
    }

    /// Opens this many jobs of each [group](crate::JobBuilder::group) at a time. The others wait in the order of
    /// their enqueues. With 1, the jobs of a group run one after another.
    #[must_use]
    pub fn group_limit(mut self, jobs: i64) -> Self {
        self.group_limit = Some(jobs);
        self
    }

    /// Allows each [group](crate::JobBuilder::group) this many claims in any period, as [`Policy::rate()`] does for the queue, without
    /// a burst. A group that must wait holds no slot and delays no other. Jobs without a group are not limited.
    ///
    /// Each attempt is a claim, so a job whose retry is due [waits](crate::JobState::Waiting) again, in its former place in its group.
    ///
    /// ```
    /// let per_tenant = alkstore::Policy::default().group_rate(10, alkstore::MINUTE);
    /// ```
    #[must_use]
    pub fn group_rate(mut self, claims: i64, period: Duration) -> Self {
        self.group_rate = Some(Rate::per(claims, period));
        self
    }

    /// Holds up a group until its dead jobs are requeued or purged. Without this, a dead job frees its group.
    #[must_use]
    pub fn hold_on_dead(mut self) -> Self {
        self.hold_on_dead = true;
        self
    }

    /// Returns `true` with a limit, a rate or a rate of groups.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.limit.is_some() || self.has_rate()
    }

    pub(crate) fn has_rate(&self) -> bool {
        self.rate.or(self.group_rate).is_some()
    }

    /// Returns `true` without any rule.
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
            (None, Some(burst)) => ("burst", burst.to_string(), "it needs a rate"),
            _ if self.hold_on_dead && self.group_limit.is_none() => {
                ("hold_on_dead", true.to_string(), "it needs a group limit")
            }
            _ => return Ok(()),
        };
        Err(Error::InvalidArgument {
            argument,
            value,
            reason: reason.into(),
        })
    }
}
