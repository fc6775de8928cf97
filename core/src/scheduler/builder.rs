//! The builder of schedules, and their registration.

use std::pin::Pin;
use std::time::Duration;

use serde::Serialize;

use super::{Schedule, check_storable, spec};
use crate::engine::{CatchUp, Engine, ScheduleInfo, Scope, Topic};
use crate::error::{Result, refused};
use crate::options::{at_least, whole_seconds};
use crate::queue::Queue;
use crate::queue::builder::{JobBuilder, Options, seconds_from_any_time};
use crate::store::Store;
use crate::{name, payload};

impl<'a, E: Engine, T: Serialize> JobBuilder<'a, E, T> {
    /// Enqueues the job at each interval, by the schedule `name`. The interval is rounded up to whole seconds.
    ///
    /// The first boundary is one interval from now. The same interval again keeps the next boundary.
    ///
    /// ```
    /// # use alkstore::{Engine, MINUTE, Result, TypedQueue};
    /// # async fn example<E: Engine>(sweeps: TypedQueue<E, ()>) -> Result<()> {
    /// sweeps.job(&()).priority(5).every("sweep", 10 * MINUTE).await?;
    /// # Ok(()) }
    /// ```
    pub fn every(self, name: &str, interval: Duration) -> ScheduleBuilder<'a, E> {
        self.schedule(name, |new| {
            if interval.is_zero() {
                return Err(refused("interval", interval, "it must be above zero"));
            }
            new.interval_s = whole_seconds(interval);
            new.spec = spec::of_interval(new.interval_s);
            Ok(())
        })
    }

    /// Enqueues the job whenever the wall clock of `zone` matches `spec`, by the schedule `name`. Needs the default
    /// feature `cron`.
    ///
    /// `spec` is `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or five fields: minute, hour, day of
    /// month, month and day of week, with names, lists, ranges, steps, and days such as `L`, `15W`, `mon#1` and
    /// `friL`. If neither field of days is `*`, `*/1` or `?`, a day must match one of them. `zone` is an IANA name;
    /// the zone data is compiled in.
    ///
    /// A time that a clock change skips fires at the end of the gap, and one that occurs twice fires the first
    /// time. If the minute or the hour begins with `*`, the schedule fires at each instant that matches instead.
    ///
    /// The same spec and zone again keep the next boundary.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, TypedQueue};
    /// # async fn example<E: Engine>(reports: TypedQueue<E, ()>) -> Result<()> {
    /// reports.job(&()).cron("report", "30 8 * * mon-fri", "Europe/Berlin").await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "cron")]
    pub fn cron(self, name: &str, spec: &str, zone: &str) -> ScheduleBuilder<'a, E> {
        self.schedule(name, |new| super::cron::set_spec(new, spec, zone))
    }

    fn schedule(
        self,
        name: &str,
        set_spec: impl FnOnce(&mut ScheduleInfo) -> Result<()>,
    ) -> ScheduleBuilder<'a, E> {
        let (store, options) = (self.queue.store(), &self.options);
        let new = draft(store, name, self.queue, self.payloads[0]).and_then(|mut new| {
            check_options(options)?;
            set_spec(&mut new)?;
            (new.priority, new.settings) = (options.priority, options.settings);
            // It counts from the second of the fire, which may be nearly over.
            new.expires = options.expires.map(seconds_from_any_time);
            Ok(new)
        });
        ScheduleBuilder { store, new }
    }
}

/// A schedule that is not stored yet, see [`JobBuilder::every`] and `JobBuilder::cron`. Awaiting it inserts the schedule, or
/// replaces the one of its name. A paused schedule stays paused.
///
/// Schedules fire only while [`Store::run_schedules`] runs. Their jobs have the options of the handle, the builder's
/// `priority`, `max_attempts` and `expires`, and a [boundary](crate::Job::boundary_time). The first schedule can raise the
/// schema's version: earlier releases then refuse the database.
///
/// # Errors
///
/// [`Error::InvalidName`](crate::Error::InvalidName), [`Error::ReservedName`](crate::Error::ReservedName);
/// [`Error::InvalidSpec`](crate::Error::InvalidSpec), also for an unknown zone and a date that never occurs;
/// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for `delay`, `run_at`, `header`, `group` and `unique_for`, for an
/// interval, `expires` or `max_attempts` of zero, and for what the engine cannot store; [`Error::Codec`](crate::Error::Codec),
/// [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge); [`Error::Database`](crate::Error::Database), also if the engine
/// lacks cron schedules.
///
/// # Cancel safety
///
/// A dropped call has stored the schedule or has not.
///
/// ```
/// # use alkstore::{CatchUp, Engine, HOUR, Result, TypedQueue};
/// # async fn example<E: Engine>(reports: TypedQueue<E, ()>) -> Result<()> {
/// reports.job(&()).every("report", HOUR).catch_up(CatchUp::Skip).skip_while_live().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a schedule is not stored until it is awaited"]
pub struct ScheduleBuilder<'a, E> {
    store: &'a Store<E>,
    new: Result<ScheduleInfo>,
}

impl<E> ScheduleBuilder<'_, E> {
    /// Sets the rule for missed boundaries. The default is [`CatchUp::Latest`].
    pub fn catch_up(mut self, rule: CatchUp) -> Self {
        if let Ok(new) = &mut self.new {
            new.catch_up = Some(rule);
        }
        self
    }

    /// Skips a boundary while the schedule's last job is live: pending, processing or awaiting a retry. Of several
    /// boundaries that are caught up at once, only the oldest fires.
    ///
    /// The jobs share a [unique key](JobBuilder::unique). So a job from before this option, or in the schedule's former
    /// queue, does not count.
    pub fn skip_while_live(mut self) -> Self {
        if let Ok(new) = &mut self.new {
            new.skips_while_live = true;
        }
        self
    }
}

impl<'a, E: Engine> IntoFuture for ScheduleBuilder<'a, E> {
    type Output = Result<Schedule>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { register(self.store, self.new?).await })
    }
}

/// Refuses the options that a schedule cannot store, and those out of range.
fn check_options(options: &Options<'_>) -> Result<()> {
    let unstored = [
        ("delay", options.delay.is_some()),
        ("run_at", options.run_at.is_some()),
        ("header", !options.headers.is_empty()),
        ("group", !options.groups.is_none()),
        ("unique_for", options.unique_for.is_some()),
    ];
    if let Some((option, _)) = unstored.into_iter().find(|(_, is_set)| *is_set) {
        return Err(refused(
            option,
            format_args!("set"),
            "a schedule cannot store this option",
        ));
    }
    if let Some(time @ Duration::ZERO) = options.expires {
        return Err(refused(
            "expires",
            time,
            "the job would expire before it is ready",
        ));
    }
    at_least("max_attempts", options.settings.max_attempts, 1)?;
    Ok(())
}

/// Creates a schedule with the options of a handle, and without a spec.
pub(super) fn draft<E: Engine, P: Serialize + ?Sized>(
    store: &Store<E>,
    name: &str,
    queue: &Queue<E>,
    payload: &P,
) -> Result<ScheduleInfo> {
    name::check_shared(name)?;
    Ok(ScheduleInfo {
        catch_up: Some(CatchUp::default()),
        queue: queue.shared_name().to_string(),
        payload: payload::encode(payload, store.payload_limit())?.to_vec(),
        ..ScheduleInfo::new(name, queue.settings)
    })
}

/// Inserts or replaces a schedule.
pub(super) async fn register<E: Engine>(
    store: &Store<E>,
    mut new: ScheduleInfo,
) -> Result<Schedule> {
    check_storable(store.engine(), &new)?;
    while !try_register(store, &mut new).await? {}
    Ok(Schedule {
        name: new.name,
        spec: new.spec,
        queue: new.queue,
        interval_s: new.interval_s,
        next_at: new.next_at,
    })
}

/// Stores a schedule with the state of the one that it replaces. Returns `false` if another call has
/// inserted one meanwhile, whose boundary may already have fired.
async fn try_register<E: Engine>(store: &Store<E>, new: &mut ScheduleInfo) -> Result<bool> {
    let mut tx = store.begin_tx().await?;
    let (engine, conn, wakes) = tx.parts();
    let old = engine
        .lock_schedule(Scope::InTx(&mut *conn), &new.name)
        .await?;
    let now = engine.read_clock(Scope::InTx(&mut *conn)).await?;
    if let Some(old) = &old {
        (new.fired_at, new.is_paused) = (old.fired_at, old.is_paused);
    }
    match new.zone {
        #[cfg(feature = "cron")]
        Some(_) => super::cron::start(new, old.as_ref(), now)?,
        _ => {
            let interval = Duration::from_secs(new.interval_s.unsigned_abs());
            let first = now.saturating_add(store.seconds_for(interval));
            let same = old.as_ref().filter(|old| old.interval_s == new.interval_s);
            new.next_at = same.map_or(first, |old| old.next_at.min(first));
        }
    }
    let is_stored = engine
        .put_schedule(Scope::InTx(conn), new, old.is_some())
        .await?;
    wakes.add(Topic::SCHEDULES);
    tx.commit().await.map(|()| is_stored)
}
