//! Schedules: the values that the library and an engine exchange, and the operations of an engine on them.

use std::time::Duration;

use alkstore_macros::facade;
use serde::{Deserialize, Serialize};

use crate::engine::{Backend, JobSettings, Results, ScheduleInfo, Scope};
use crate::error::{Error, Result};

/// A schedule to insert or replace.
#[derive(Debug, Clone, Copy)]
pub struct NewSchedule<'a> {
    /// Name of the schedule.
    pub name: &'a str,
    /// Spec as it was given.
    pub spec: &'a str,
    /// Interval of the spec in seconds; at least 1.
    pub interval_s: i64,
    /// Queue of the fired jobs.
    pub queue: &'a str,
    /// Encoded payload of the fired jobs.
    pub payload: &'a [u8],
    /// Priority of the fired jobs.
    pub priority: i64,
    /// Seconds from a fire to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings of the fired jobs.
    pub settings: JobSettings,
}

/// A schedule whose boundary has passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueSchedule {
    /// Name of the schedule.
    pub name: String,
    /// Interval in seconds.
    pub interval_s: i64,
    /// Earliest boundary that has not fired, a unix second.
    pub next_at: i64,
    /// Queue of the fired jobs.
    pub queue: String,
    /// Encoded payload of the fired jobs.
    pub payload: Vec<u8>,
    /// Priority of the fired jobs.
    pub priority: i64,
    /// Seconds from a fire to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings of the fired jobs.
    pub settings: JobSettings,
}

impl From<ScheduleInfo> for DueSchedule {
    fn from(stored: ScheduleInfo) -> Self {
        Self {
            name: stored.name,
            interval_s: stored.interval_s,
            next_at: stored.next_at,
            queue: stored.queue,
            payload: stored.payload,
            priority: stored.priority,
            expires: stored.expires,
            settings: stored.settings,
        }
    }
}

/// Due schedules and the next boundary at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScheduleSnapshot {
    /// The engine's clock, a unix second.
    pub now: i64,
    /// Time since that second began; less than a second.
    pub subsec: Duration,
    /// Earliest boundary of all schedules that has not fired.
    pub next_at: Option<i64>,
    /// Schedules with `next_at <= now`, most overdue first, up to the limit of the read.
    pub due: Vec<DueSchedule>,
}

impl ScheduleSnapshot {
    /// Returns the time until the earliest boundary: zero if it has passed, `None` without any.
    ///
    /// ```
    /// use std::time::Duration;
    /// use alkstore::engine::ScheduleSnapshot;
    ///
    /// let subsec = Duration::from_millis(300);
    /// let snapshot = ScheduleSnapshot { now: 50, subsec, next_at: Some(52), due: Vec::new() };
    /// assert_eq!(snapshot.until_next(), Some(Duration::from_millis(1700)));
    /// ```
    #[must_use]
    pub fn until_next(&self) -> Option<Duration> {
        let seconds = self.next_at?.saturating_sub(self.now);
        let seconds = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        Some(seconds.saturating_sub(self.subsec))
    }
}

/// A step of a schedule to a later boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance<'a> {
    /// Name of the schedule.
    pub name: &'a str,
    /// Boundary at which the schedule was read.
    pub from: i64,
    /// Boundary to move to.
    pub to: i64,
}

/// Rule for the boundaries that a schedule has missed while it was paused or had no runner.
///
/// ```
/// use alkstore::CatchUp;
///
/// assert_eq!(CatchUp::from_name("latest"), Some(CatchUp::default()));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CatchUp {
    /// Fires the latest one.
    #[default]
    Latest,
    /// Fires the latest 64, oldest first.
    All,
    /// Fires none that is more than 60 seconds late.
    Skip,
}

impl CatchUp {
    /// Returns the name under which the rule is stored.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Latest => "latest",
            Self::All => "all",
            Self::Skip => "skip",
        }
    }

    /// Returns the rule with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Latest, Self::All, Self::Skip]
            .into_iter()
            .find(|rule| rule.name() == name)
    }
}

/// The next boundaries of both kinds of schedules at one instant. Paused schedules do not count.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ScheduleOutlook {
    /// The clock and the earliest boundary of the interval schedules, without due schedules.
    pub intervals: ScheduleSnapshot,
    /// Earliest boundary of the cron schedules.
    pub cron_next_at: Option<i64>,
    /// Greatest [`ScheduleInfo::planned_at`] of the cron schedules.
    pub cron_planned_at: Option<i64>,
}

/// Operations on schedules. Interval and cron schedules share one namespace.
///
/// `read_schedules`, `reset_boundaries` and `advance_schedules` concern only interval schedules that are
/// not paused. For cron schedules and pauses, an engine implements the last four methods together.
#[facade]
pub trait Schedules: Backend {
    /// Inserts or replaces a schedule and returns its next boundary: now plus the interval, or the
    /// present boundary if the schedule has the same spec and that boundary is earlier. Wakes [`Topic::SCHEDULES`](crate::engine::Topic::SCHEDULES).
    /// A paused schedule stays paused, and a cron schedule becomes an interval schedule. None keeps its
    /// [rules](ScheduleInfo::has_rules).
    fn upsert_schedule(
        &self,
        schedule: &NewSchedule<'_>,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// Returns `true` if schedules keep [`JobSettings::backoff_max_s`]. The default is `false`, and
    /// the store then refuses a schedule that has one.
    fn schedules_keep_backoff_max(&self) -> bool {
        false
    }

    /// Returns `true` if the engine stores the [rules](ScheduleInfo::has_rules) of schedules, and implements
    /// [`Schedules::lock_due_intervals`]. The default is `false`, and the store then refuses a schedule that has any.
    fn schedules_keep_rules(&self) -> bool {
        false
    }

    /// Deletes a schedule.
    fn delete_schedule(&self, name: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the next boundary and up to `limit` due schedules; `limit` may be 0. In a transaction
    /// the due schedules are locked until it ends.
    fn read_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        limit: i64,
    ) -> impl Future<Output = Result<ScheduleSnapshot>> + Send;

    /// Returns the clock and the due schedules of [`Schedules::read_schedules`] in a transaction, with all their fields.
    /// The default has those of a [`DueSchedule`].
    fn lock_due_intervals(
        &self,
        scope: Scope<'_, Self::Conn>,
        limit: i64,
    ) -> impl Future<Output = Result<(i64, Vec<ScheduleInfo>)>> + Send {
        let whole = |due: DueSchedule| ScheduleInfo {
            interval_s: due.interval_s,
            next_at: due.next_at,
            queue: due.queue,
            payload: due.payload,
            priority: due.priority,
            expires: due.expires,
            ..ScheduleInfo::new(due.name, due.settings)
        };
        async move {
            let snapshot = self.read_schedules(scope, limit).await?;
            Ok((snapshot.now, snapshot.due.into_iter().map(whole).collect()))
        }
    }

    /// Returns the engine's clock, a unix second. The default takes it from [`Schedules::read_schedules`].
    fn read_clock(&self, scope: Scope<'_, Self::Conn>) -> impl Future<Output = Result<i64>> + Send {
        async move { Ok(self.read_schedules(scope, 0).await?.now) }
    }

    /// Returns the time since the clock's second began, if the engine knows it without asking the database. With the
    /// default, `None`, a delay that has a fraction of a second may end up to a second later.
    fn clock_subsec(&self) -> Option<Duration> {
        None
    }

    /// Returns `true` if the engine has a [stopped clock](crate::testing::Clock::stopped). It then answers
    /// [`Schedules::clock_subsec`]. The default is `false`.
    fn clock_is_stopped(&self) -> bool {
        false
    }

    /// Moves each boundary that is later than now plus the schedule's interval to that time. The
    /// clock had been ahead when such a boundary was set. One with a [`CatchUp`] may be a second later: its first
    /// boundary is rounded up.
    fn reset_boundaries(&self) -> impl Future<Output = Result<()>> + Send;

    /// Moves schedules to later boundaries. Returns `false` for each that is gone or no longer at
    /// `from`.
    fn advance_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        steps: &[Advance<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Returns the clock and the next boundaries, in one round trip. The default knows no cron schedules.
    fn schedule_outlook(&self) -> impl Future<Output = Result<ScheduleOutlook>> + Send {
        async move {
            let intervals = self.read_schedules(Scope::AutoCommit, 0).await?;
            Ok(ScheduleOutlook {
                intervals,
                ..ScheduleOutlook::default()
            })
        }
    }

    /// Returns a schedule of either kind, locked until the transaction ends. The default fails.
    fn lock_schedule(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
    ) -> impl Future<Output = Result<Option<ScheduleInfo>>> + Send {
        let _ = (scope, name);
        async { Err(lacks("lock_schedule")) }
    }

    /// Returns up to `limit` cron schedules that are not paused and have `next_at <= due_by` or
    /// `planned_at > planned_after`, earliest boundary first, locked until the transaction ends. Those
    /// that are [stored shifted](ScheduleInfo::stored_times) may come after the others. The default fails.
    fn lock_cron_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<ScheduleInfo>>> + Send {
        let _ = (scope, due_by, planned_after, limit);
        async { Err(lacks("lock_cron_schedules")) }
    }

    /// Stores a schedule of either kind as it is, and wakes [`Topic::SCHEDULES`](crate::engine::Topic::SCHEDULES).
    /// Unless `replace` is set, it keeps an existing schedule and returns `false`. The default fails.
    fn put_schedule(
        &self,
        scope: Scope<'_, Self::Conn>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, schedule, replace);
        async { Err(lacks("put_schedule")) }
    }
}

fn lacks(method: &str) -> Error {
    Error::database(
        format!("the engine lacks `Schedules::{method}`"),
        "its schedules cannot follow cron, be paused or be run now",
    )
}
