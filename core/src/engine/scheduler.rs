//! The engine trait and types for schedules.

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
    /// Seconds after firing at which the job expires, or `None` for no expiry.
    pub expires: Option<i64>,
    /// Settings of the fired jobs.
    pub settings: JobSettings,
}

/// A schedule that is due to fire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueSchedule {
    /// Name of the schedule.
    pub name: String,
    /// Interval in seconds.
    pub interval_s: i64,
    /// The earliest tick that hasn't fired, in unix seconds.
    pub next_at: i64,
    /// Queue of the fired jobs.
    pub queue: String,
    /// Encoded payload of the fired jobs.
    pub payload: Vec<u8>,
    /// Priority of the fired jobs.
    pub priority: i64,
    /// Seconds after firing at which the job expires, or `None` for no expiry.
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

/// The due schedules and the next tick, read at the same instant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScheduleSnapshot {
    /// The engine's clock, a unix second.
    pub now: i64,
    /// Time since that second began; less than a second.
    pub subsec: Duration,
    /// The earliest tick that hasn't fired, across all schedules.
    pub next_at: Option<i64>,
    /// Schedules with `next_at <= now`, most overdue first, up to the limit of the read.
    pub due: Vec<DueSchedule>,
}

impl ScheduleSnapshot {
    /// Returns the time until the earliest tick: zero if it has passed, or `None` if there is none.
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

/// A request to move a schedule to a later tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance<'a> {
    /// Name of the schedule.
    pub name: &'a str,
    /// The `next_at` that the schedule had when it was read.
    pub from: i64,
    /// The new `next_at`.
    pub to: i64,
}

/// What to do about ticks that a schedule missed while it was paused or no scheduler was running.
///
/// ```
/// use alkstore::CatchUp;
///
/// assert_eq!(CatchUp::from_name("latest"), Some(CatchUp::default()));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[doc(alias = "misfire")]
pub enum CatchUp {
    /// Fires only the most recent missed tick.
    #[default]
    Latest,
    /// Fires up to 64 of the most recent missed ticks, oldest first.
    All,
    /// Skips ticks that are more than 60 seconds late.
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

/// The next interval and cron ticks, read at the same instant. Excludes paused schedules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ScheduleOutlook {
    /// The clock and the earliest tick of any interval schedule. Its `due` list is empty.
    pub intervals: ScheduleSnapshot,
    /// The earliest tick of any cron schedule.
    pub cron_next_at: Option<i64>,
    /// Greatest [`ScheduleInfo::planned_at`] of the cron schedules.
    pub cron_planned_at: Option<i64>,
}

/// Operations on schedules. Interval and cron schedules share one namespace.
///
/// The required methods provide interval schedules. To support cron, pausing and running a schedule
/// on demand, implement all four methods labelled "cron". Even then, `read_schedules`,
/// `reset_boundaries` and `advance_schedules` apply only to interval schedules that aren't paused.
#[facade]
pub trait Schedules: Backend {
    /// Inserts or replaces an interval schedule, wakes
    /// [`Topic::SCHEDULES`](crate::engine::Topic::SCHEDULES), and returns the next tick.
    ///
    /// **Required.**
    ///
    /// The next tick is one interval from now, unless the existing schedule has the same spec and
    /// an earlier tick. A paused schedule stays paused, a cron schedule becomes an interval
    /// schedule, and any [rules](ScheduleInfo::has_rules) are cleared.
    fn upsert_schedule(
        &self,
        schedule: &NewSchedule<'_>,
    ) -> impl Future<Output = Result<i64>> + Send;

    /// Returns `true` if the engine stores [`JobSettings::backoff_max_s`] for schedules. Otherwise
    /// the store rejects schedules that set it.
    ///
    /// **Optional** (maximum backoff for schedules). The default returns `false`.
    fn schedules_keep_backoff_max(&self) -> bool {
        false
    }

    /// Returns `true` if the engine stores schedule [rules](ScheduleInfo::has_rules) and implements
    /// [`Schedules::lock_due_intervals`]. Otherwise the store rejects schedules that have rules.
    /// Rules also require cron support.
    ///
    /// **Optional** (schedule rules). The default returns `false`.
    fn schedules_keep_rules(&self) -> bool {
        false
    }

    /// Deletes a schedule.
    ///
    /// **Required.**
    fn delete_schedule(&self, name: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the next tick and up to `limit` due schedules. `limit` may be 0. In a transaction,
    /// also locks the due schedules until the transaction ends, and may skip those that another
    /// transaction has locked.
    ///
    /// **Required.**
    fn read_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        limit: i64,
    ) -> impl Future<Output = Result<ScheduleSnapshot>> + Send;

    /// Like [`Schedules::read_schedules`] in a transaction, but returns the current time and every
    /// field of the due schedules.
    ///
    /// **Optional** (schedule rules). The default fills in only the fields of a [`DueSchedule`].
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

    /// Returns the engine's current time in unix seconds.
    ///
    /// **Optional** (performance). The default calls [`Schedules::read_schedules`].
    fn read_clock(&self, scope: Scope<'_, Self::Conn>) -> impl Future<Output = Result<i64>> + Send {
        async move { Ok(self.read_schedules(scope, 0).await?.now) }
    }

    /// Returns the fractional part of the current second, if it is known without querying the
    /// database.
    ///
    /// **Optional** (test clocks). The default returns `None`, so on any clock a delay with a
    /// fractional second may end up to two seconds late.
    fn clock_subsec(&self) -> Option<Duration> {
        None
    }

    /// Returns `true` if the engine uses a [stopped clock](crate::testing::Clock::stopped). If so,
    /// [`Schedules::clock_subsec`] must return `Some`.
    ///
    /// **Optional** (test clocks). The default returns `false`.
    fn clock_is_stopped(&self) -> bool {
        false
    }

    /// Corrects schedules after the clock was set back. Any next tick that is more than one
    /// interval away moves to one interval from now.
    ///
    /// **Required.**
    ///
    /// Allow one extra second for a schedule with a [`CatchUp`], because its first tick is rounded
    /// up.
    fn reset_boundaries(&self) -> impl Future<Output = Result<()>> + Send;

    /// Moves schedules to later ticks. Returns `false` for each schedule that was deleted or is no
    /// longer at `from`.
    ///
    /// **Required.**
    fn advance_schedules(
        &self,
        scope: Scope<'_, Self::Conn>,
        steps: &[Advance<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Returns the current time and the next ticks in one round trip.
    ///
    /// **Optional** (cron). The default reports only interval schedules.
    fn schedule_outlook(&self) -> impl Future<Output = Result<ScheduleOutlook>> + Send {
        async move {
            let intervals = self.read_schedules(Scope::AutoCommit, 0).await?;
            Ok(ScheduleOutlook {
                intervals,
                ..ScheduleOutlook::default()
            })
        }
    }

    /// Returns an interval or cron schedule, and locks it until the transaction ends.
    ///
    /// **Optional** (cron). The default returns an error.
    fn lock_schedule(
        &self,
        scope: Scope<'_, Self::Conn>,
        name: &str,
    ) -> impl Future<Output = Result<Option<ScheduleInfo>>> + Send {
        let _ = (scope, name);
        async { Err(lacks("lock_schedule")) }
    }

    /// Returns up to `limit` unpaused cron schedules with `next_at <= due_by` or
    /// `planned_at > planned_after`, and locks them until the transaction ends.
    ///
    /// **Optional** (cron). The default returns an error.
    ///
    /// Order them by next tick. You may skip any schedule that another transaction has locked.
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

    /// Stores an interval or cron schedule exactly as given, and wakes
    /// [`Topic::SCHEDULES`](crate::engine::Topic::SCHEDULES). If the schedule exists and `replace`
    /// isn't set, changes nothing and returns `false`.
    ///
    /// **Optional** (cron). The default returns an error.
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
    Error::unsupported(
        format!("the engine lacks `Schedules::{method}`"),
        "it does not support cron schedules, pausing a schedule or running one on demand",
    )
}
