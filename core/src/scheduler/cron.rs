//! Cron schedules: their options and their registration.

mod calendar;
mod expression;
mod fire;

use std::time::Duration;

use serde::Serialize;

use super::outlook::latest_plan;
use super::{Schedule, check_settings};
use crate::engine::{CatchUp, Engine, ScheduleInfo, Scope, Topic};
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::store::Store;
use crate::{name, payload};

pub(super) use calendar::Calendar;
pub(super) use fire::fire;

impl<E: Engine> Store<E> {
    /// Inserts or replaces the schedule `name`. Whenever the wall clock of `zone` matches `spec`, it enqueues a
    /// job with `payload` into `queue`, with the options of that handle. Needs the default feature `cron`.
    ///
    /// `spec` is `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or five fields: minute, hour, day of
    /// month, month and day of week, with names, lists, ranges, steps, and days such as `L`, `15W`, `mon#1` and
    /// `friL`. If neither field of days is `*`, `*/1` or `?`, a day must match one of them. `zone` is an IANA name;
    /// the zone data is compiled in.
    ///
    /// A time that a clock change skips fires at the end of the gap, and one that occurs twice fires the first
    /// time. If the minute or the hour begins with `*`, the schedule fires at each instant that matches instead.
    ///
    /// The same spec and zone again keep the next boundary, and a paused schedule stays paused. Schedules
    /// fire only while [`Store::run_schedules`] runs. Handlers read [`Job::boundary`](crate::Job::boundary).
    /// The first cron schedule raises the schema's version: earlier releases then refuse the database.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName);
    /// [`Error::InvalidSpec`](crate::Error::InvalidSpec), also for an unknown zone and a date that never occurs;
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for an option that the engine cannot store;
    /// [`Error::Codec`](crate::Error::Codec); [`Error::Database`](crate::Error::Database), also if the engine
    /// lacks cron schedules.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has stored the schedule or has not.
    ///
    /// ```
    /// # use alkstore::{CronOpts, Engine, Queue, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, reports: Queue<E>) -> Result<()> {
    /// let opts = CronOpts::default();
    /// store.schedule_cron("report", "30 8 * * mon-fri", "Europe/Berlin", &reports, &(), opts).await?;
    /// # Ok(()) }
    /// ```
    pub async fn schedule_cron<P>(
        &self,
        name: &str,
        spec: &str,
        zone: &str,
        queue: &Queue<E>,
        payload: &P,
        opts: CronOpts,
    ) -> Result<Schedule>
    where
        P: Serialize + Sync + ?Sized,
    {
        name::check_shared(name)?;
        let calendar = Calendar::new(spec, zone)?;
        check_settings(self.engine(), queue.settings)?;
        if calendar.expression.has_ambiguous_days() {
            tracing::warn!(
                schedule = name,
                spec,
                "a cron schedule fires if either field of days matches, where Debian's cron needs both: \
                 to confirm this, write the step with a range, as in 1-31/2"
            );
        }
        let mut new = ScheduleInfo {
            spec: spec.to_owned(),
            zone: Some(calendar.zone_name().unwrap_or(zone).to_owned()),
            catch_up: Some(opts.catch_up),
            queue: queue.shared_name().to_string(),
            payload: payload::encode(payload, self.payload_limit())?.to_vec(),
            priority: opts.priority,
            expires: opts.expires,
            ..ScheduleInfo::new(name, queue.settings)
        };
        while !self.try_register(&mut new, &calendar).await? {}
        Ok(Schedule {
            name: new.name,
            spec: new.spec,
            queue: new.queue,
            interval_s: 0,
            next_at: new.next_at,
        })
    }

    /// Stores a schedule with the state of the one that it replaces. Returns `false` if another call has
    /// inserted one meanwhile, whose boundary may already have fired.
    async fn try_register(&self, new: &mut ScheduleInfo, calendar: &Calendar) -> Result<bool> {
        let mut tx = self.begin_tx().await?;
        let (engine, conn, wakes) = tx.parts();
        let old = engine
            .lock_schedule(Scope::InTx(&mut *conn), &new.name)
            .await?;
        let now = engine.read_clock(Scope::InTx(&mut *conn)).await?;
        plan(new, calendar, now);
        if let Some(old) = &old {
            (new.fired_at, new.is_paused) = (old.fired_at, old.is_paused);
            if old.spec == new.spec
                && old.zone == new.zone
                && old.planned_at <= Some(latest_plan(now))
            {
                (new.next_at, new.planned_at) = (old.next_at, old.planned_at);
            }
        }
        let is_stored = engine
            .put_schedule(Scope::InTx(conn), new, old.is_some())
            .await?;
        wakes.add(Topic::SCHEDULES);
        tx.commit().await.map(|()| is_stored)
    }
}

/// Moves a schedule to its first boundary after `now`.
fn plan(schedule: &mut ScheduleInfo, calendar: &Calendar, now: i64) {
    schedule.next_at = calendar.after(now).unwrap_or(i64::MAX);
    schedule.planned_at = Some(now);
}

/// Options of a cron schedule. Attempts, lease and back-off come from the queue's handle.
///
/// ```
/// use alkstore::{CatchUp, CronOpts};
///
/// let opts = CronOpts::default().catch_up(CatchUp::All).priority(5);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CronOpts {
    /// Rule for missed boundaries. Default [`CatchUp::Latest`].
    pub catch_up: CatchUp,
    /// Priority of the jobs. Default 0.
    pub priority: i64,
    /// Seconds from the fire until the job expires; `None` is never.
    pub expires: Option<i64>,
}

impl CronOpts {
    /// Sets the rule for missed boundaries.
    #[must_use]
    pub fn catch_up(mut self, rule: CatchUp) -> Self {
        self.catch_up = rule;
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i64) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the time until a job expires, rounded up to whole seconds.
    #[must_use]
    pub fn expires(mut self, expires: Duration) -> Self {
        self.expires = Some(whole_seconds(expires));
        self
    }
}

/// Returns the boundary of a cron or interval spec that follows `time`, for `benches/fuzz`.
#[cfg(fuzzing)]
pub fn fuzz_spec(spec: &str, zone: &str, time: i64) -> Result<Option<i64>> {
    match super::spec::interval(spec) {
        Ok(seconds) => Ok(time.checked_add(seconds)),
        Err(_) => Ok(Calendar::new(spec, zone)?.after(time)),
    }
}
