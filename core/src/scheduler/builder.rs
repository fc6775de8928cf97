//! Building and registering schedules.

use std::pin::Pin;
use std::time::Duration;

use serde::Serialize;

use super::{Schedule, check_storable, fire, spec};
use crate::engine::{CatchUp, Engine, ScheduleInfo, Scope, Topic};
use crate::error::{Result, refused};
use crate::options::{at_least, whole_seconds};
use crate::queue::Queue;
use crate::queue::builder::{JobBuilder, Options, seconds_from_any_time};
use crate::store::Store;
use crate::{name, payload};

/// # Recurring jobs
impl<'a, E: Engine, T: Serialize> JobBuilder<'a, E, T> {
    /// Returns a builder for a schedule called `name` that enqueues this job at a fixed interval.
    ///
    /// The interval is rounded up to whole seconds, and the first tick is one interval from now.
    /// Registering the schedule again with the same interval keeps its next tick.
    ///
    /// ```
    /// # use alkstore::{Engine, MINUTE, Result, TypedQueue};
    /// # async fn example<E: Engine>(sweeps: TypedQueue<E, ()>) -> Result<()> {
    /// sweeps.job(&()).priority(5).every("sweep", 10 * MINUTE).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "periodic")]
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

    /// Returns a builder for a schedule called `name` that enqueues this job whenever the local
    /// time in `zone` matches `spec`. Requires the `cron` feature, which is enabled by default.
    ///
    /// `spec` is `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or five fields: minute,
    /// hour, day of month, month and day of week. Fields accept names, lists, ranges, steps and
    /// special days such as `L`, `15W`, `mon#1` and `friL`. If both day fields are restricted (not
    /// `*`, `*/1` or `?`), a date only has to match one of them.
    ///
    /// Two forms are refused, because other crons would fire them on different days: a day field
    /// that starts with `*/` while the other is restricted, and numbered weekdays after a `?`.
    ///
    /// `zone` is an IANA name. The time zone data is compiled in.
    ///
    /// When the clocks change, a skipped time fires at the end of the gap, and a repeated time
    /// fires on its first occurrence. If the minute or hour starts with `*`, no such adjustment is
    /// made, and the schedule fires whenever the local time matches.
    ///
    /// Registering the schedule again with the same spec and zone keeps its next tick.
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

    /// Like [`JobBuilder::cron`], for a `spec` that begins with seconds, as in the `cron` crate or Quartz.
    ///
    /// The second must be `0`, and an optional seventh field, the year, must be `*`. The schedule
    /// is stored and listed with the other five fields. Nicknames such as `@daily` work too.
    ///
    /// Libraries disagree about the following, so awaiting the builder returns
    /// [`Error::InvalidSpec`](crate::Error::InvalidSpec) for them:
    ///
    /// - a number for a day of week, since Sunday can be 0 or 1;
    /// - restricting both the day of month and the day of week;
    /// - `?` as the hour or month, which suggests AWS's format without seconds.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, TypedQueue};
    /// # async fn example<E: Engine>(backups: TypedQueue<E, ()>) -> Result<()> {
    /// backups.job(&()).cron_with_seconds("backup", "0 30 3 * * *", "UTC").await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "cron")]
    pub fn cron_with_seconds(self, name: &str, spec: &str, zone: &str) -> ScheduleBuilder<'a, E> {
        use super::cron::{five_fields, set_spec};
        self.schedule(name, |new| set_spec(new, &five_fields(spec)?, zone))
    }

    fn schedule(
        self,
        name: &str,
        set_spec: impl FnOnce(&mut ScheduleInfo) -> Result<()>,
    ) -> ScheduleBuilder<'a, E> {
        let store = self.queue.store();
        let options = &self.options;
        let new = draft(store, name, self.queue, self.payloads[0]).and_then(|mut new| {
            check_options(options)?;
            set_spec(&mut new)?;
            new.priority = options.priority;
            new.settings = options.settings;
            // Expiry is measured from the second in which the job fires, which may be nearly over.
            new.expires = options.expires.map(seconds_from_any_time);
            Ok(new)
        });
        ScheduleBuilder { store, new }
    }
}

/// A builder for a schedule, created by [`JobBuilder::every`] or `JobBuilder::cron`.
///
/// Await it to store the schedule, replacing any with the same name. A paused schedule stays
/// paused. Otherwise, if the timing has changed, the old schedule first fires the ticks that are
/// already due, and the new timing starts from now.
///
/// The [workers](crate::worker::Worker::schedules) of the schedule's queue fire it. Each job gets the
/// queue handle's options, the job builder's `priority`, `max_attempts` and `expires`, and its
/// [scheduled time](crate::Job::boundary_time).
///
/// # Errors
///
/// - [`Error::InvalidName`](crate::Error::InvalidName) or
///   [`Error::ReservedName`](crate::Error::ReservedName) for a bad name.
/// - [`Error::InvalidSpec`](crate::Error::InvalidSpec) for an invalid spec, an unknown zone or a
///   date that never occurs.
/// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the job uses `delay`, `run_at`,
///   `header`, `group` or `unique_for`, if the interval, `expires` or `max_attempts` is zero, or if
///   the engine can't store an option.
/// - [`Error::Codec`](crate::Error::Codec) or
///   [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) if the payload can't be encoded or
///   is too large.
/// - [`Error::Database`](crate::Error::Database) if the write fails or the engine doesn't support
///   cron schedules.
///
/// # Cancel safety
///
/// If the future is dropped, the call may or may not have stored the schedule.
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
    /// Sets how to handle missed ticks. Defaults to [`CatchUp::Latest`].
    pub fn catch_up(mut self, rule: CatchUp) -> Self {
        if let Ok(new) = &mut self.new {
            new.catch_up = Some(rule);
        }
        self
    }

    /// Skips ticks while the schedule's previous job is pending, processing or waiting for a retry.
    /// When catching up on several ticks at once, only the oldest fires.
    ///
    /// This works by giving the jobs a shared [unique key](JobBuilder::unique). It therefore
    /// ignores jobs enqueued before the option was set, and jobs in a queue that the schedule no
    /// longer uses.
    #[doc(alias = "no_overlap")]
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

/// Rejects options that are out of range or that schedules don't support.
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

/// Creates a schedule with the queue handle's options. The caller sets the spec.
fn draft<E: Engine, P: Serialize + ?Sized>(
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
async fn register<E: Engine>(store: &Store<E>, mut new: ScheduleInfo) -> Result<Schedule> {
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

/// Stores a schedule, carrying over the state of the one it replaces.
///
/// Returns `false` if a concurrent call inserted the schedule first. That schedule may already have
/// fired, so the caller must retry to pick up its state.
async fn try_register<E: Engine>(store: &Store<E>, new: &mut ScheduleInfo) -> Result<bool> {
    let mut tx = store.begin_store_tx().await?;
    let (engine, conn, _) = tx.parts();
    let mut old = engine
        .lock_schedule(Scope::InTx(&mut *conn), &new.name)
        .await?;
    let now = engine.read_clock(Scope::InTx(conn)).await?;
    // A deploy that changes the timing may have been down for some ticks. Only the old timing knows which.
    if let Some(old) = &mut old
        && !old.is_paused
        && old.next_at <= now
        && !has_same_timing(old, new)
    {
        Box::pin(fire::one(&mut tx, old, now)).await?;
    }
    if let Some(old) = &old {
        new.fired_at = old.fired_at;
        new.is_paused = old.is_paused;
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
    let (engine, conn, wakes) = tx.parts();
    let is_stored = engine
        .put_schedule(Scope::InTx(conn), new, old.is_some())
        .await?;
    wakes.add(Topic::SCHEDULES);
    tx.commit().await.map(|()| is_stored)
}

fn has_same_timing(old: &ScheduleInfo, new: &ScheduleInfo) -> bool {
    old.zone == new.zone
        && match new.zone {
            Some(_) => old.spec == new.spec,
            None => old.interval_s == new.interval_s,
        }
}
