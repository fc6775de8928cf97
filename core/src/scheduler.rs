//! The scheduler: enqueues jobs at fixed intervals or by cron, each boundary once.

mod boundaries;
pub(crate) mod builder;
mod control;
#[cfg(feature = "cron")]
pub(crate) mod cron;
#[cfg(feature = "cron")]
pub(crate) mod deprecated;
mod fire;
mod outlook;
mod rules;
mod runner;
mod shift;
mod spec;
mod syntax;

use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio::time::sleep;
use tracing::Instrument as _;

use crate::engine::{Engine, JobSettings, NewSchedule, ScheduleInfo};
use crate::error::{Error, Result, refused};
use crate::options::ScheduleOpts;
use crate::stop::StopToken;
use crate::store::Store;
use crate::{name, payload};

/// Time after the cancellation at which a runner ends even if the database does not answer.
const STOPPING: Duration = Duration::from_secs(2);

impl<E: Engine> Store<E> {
    /// Inserts or replaces the schedule `name`. At each interval it enqueues a job with `payload` into
    /// `queue`, with the options `opts`.
    ///
    /// `spec` is `@every <n><unit>`, with `s`, `m`, `h` or `d` as the unit. The first boundary is one
    /// interval from now: `@every 1d` counts from the registration, not from midnight.
    /// A schedule that is replaced with the same spec keeps its next boundary,
    /// unless a clock that jumped has set it further ahead than one interval. A changed spec sets a
    /// new boundary. A paused schedule stays paused. Schedules fire only while [`Store::run_schedules`] runs.
    /// Services use [`JobBuilder::every`](crate::JobBuilder::every), or `JobBuilder::cron` for times of the day.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`] for the name or the queue;
    /// [`Error::InvalidSpec`]; [`Error::InvalidArgument`] for an option
    /// that is out of range, or that the engine cannot store;
    /// [`Error::Codec`]; [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call has stored the schedule or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, ScheduleOpts, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// store.schedule("sweep", "@every 10m", "maintenance", &"sweep", ScheduleOpts::default()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn schedule<P>(
        &self,
        name: &str,
        spec: &str,
        queue: &str,
        payload: &P,
        opts: ScheduleOpts,
    ) -> Result<Schedule>
    where
        P: Serialize + Sync + ?Sized,
    {
        name::check_shared(name)?;
        name::check_shared(queue)?;
        let interval_s = spec::interval(spec)?;
        let settings = opts.settings()?;
        check_settings(self.engine(), settings)?;
        let payload = &payload::encode(payload, self.payload_limit())?;
        let (priority, expires) = (opts.priority, opts.expires);
        let new = NewSchedule {
            name,
            spec,
            interval_s,
            queue,
            payload,
            priority,
            expires,
            settings,
        };
        let next_at = self.live()?.upsert_schedule(&new).await?;
        let (name, spec, queue) = (name.to_owned(), spec.to_owned(), queue.to_owned());
        Ok(Schedule {
            name,
            spec,
            queue,
            interval_s,
            next_at,
        })
    }

    /// Deletes a schedule of either kind. Returns `false` if there is none of this name. Jobs that it fired stay.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`]; [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call has deleted the schedule or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let was_there = store.unschedule("sweep").await?;
    /// # Ok(()) }
    /// ```
    pub async fn unschedule(&self, name: &str) -> Result<bool> {
        name::check_shared(name)?;
        self.live()?.delete_schedule(name).await
    }

    /// Fires the schedules until `stop` is cancelled.
    ///
    /// Any number of processes may run this. One of them leads; the others stand by and take over
    /// when it stops, or after its lease of 15 seconds when it dies. Each boundary enqueues one job in
    /// the transaction that advances the boundary, so it fires once even if two runners believe that
    /// they lead. After a time without a runner, the latest 64 boundaries of a schedule fire; older
    /// ones are skipped, and the next boundary keeps its phase. A schedule of the builder follows its
    /// [`CatchUp`](crate::CatchUp) instead. A standby fires a cron schedule that the leader leaves overdue.
    ///
    /// The leader sleeps until the next boundary by the engine's clock, and renews its lease every 5
    /// seconds. A new or changed schedule wakes it. A fired job is ready from the boundary at which
    /// its schedule was due. A boundary further ahead than one interval, left by a clock that jumped,
    /// is corrected within 5 seconds, and so is a lease that such a clock has set.
    ///
    /// While the database is unreachable, the runner retries with a growing back-off, and logs a
    /// warning for the first, second, fourth, eighth … failed attempt.
    ///
    /// # Errors
    ///
    /// [`Error::LeadershipLost`] if another runner has taken over from
    /// this one; [`Error::Closed`] if the database is gone;
    /// [`Error::Database`] if the store is closed, or if every attempt of a
    /// leader has failed for as long as its lease, with the last failure as the source. A standby
    /// retries transient failures without a limit.
    ///
    /// # Cancel safety
    ///
    /// A dropped call stops at once, and its leadership lapses after the lease. Cancel `stop` instead,
    /// and the next runner takes over at once; the call then returns within 2 seconds, even if the
    /// database does not answer.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, StopToken, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let stop = StopToken::new();
    /// let run = store.run_schedules(stop.clone());
    /// // Elsewhere, when the service shuts down:
    /// stop.cancel();
    /// run.await?;
    /// # Ok(()) }
    /// ```
    pub async fn run_schedules(&self, stop: StopToken) -> Result<()> {
        let overdue = async {
            stop.cancelled().await;
            sleep(STOPPING).await;
        };
        let (store, token) = (self.clone(), stop.clone());
        let runner = async move { runner::run(&store, &token).await };
        let runner = match self.background().wait_for_spawner(&stop).await {
            Some(spawner) => spawner.run(runner.in_current_span()),
            None => return Ok(()),
        };
        tokio::select! {
            biased;
            ended = runner => ended?,
            // The database does not answer; the lease lapses by itself.
            () = overdue => Ok(()),
        }
    }
}

/// Refuses a schedule of which the engine would drop a part.
pub(crate) fn check_storable<E: Engine>(engine: &E, schedule: &ScheduleInfo) -> Result<()> {
    if schedule.has_rules() && !engine.schedules_keep_rules() {
        let reason = "the engine lacks `Schedules::schedules_keep_rules`, which `every` and `skip_while_live` need";
        return Err(refused(
            "schedule",
            format_args!("{}", schedule.name),
            reason,
        ));
    }
    check_settings(engine, schedule.settings)
}

/// Refuses settings that the engine would drop from a schedule.
fn check_settings<E: Engine>(engine: &E, settings: JobSettings) -> Result<()> {
    match settings.backoff_max_s {
        Some(max) if !engine.schedules_keep_backoff_max() => Err(Error::InvalidArgument {
            argument: "backoff_max_s",
            value: max.to_string(),
            reason: "the engine lacks `Schedules::schedules_keep_backoff_max`".into(),
        }),
        _ => Ok(()),
    }
}

/// Fires some due schedules, and returns zero if there were any, or else the time until the next boundary.
pub(crate) async fn fire_due<E: Engine>(store: &Store<E>) -> Result<Option<Duration>> {
    let outlook = store.live()?.schedule_outlook().await?;
    fire::due(store, &outlook).await?;
    Ok(outlook.until_next())
}

/// A stored schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// Name of the schedule.
    pub name: String,
    /// Spec as it was given.
    pub spec: String,
    /// Queue of the fired jobs.
    pub queue: String,
    /// Interval of the spec in seconds; 0 for a cron schedule.
    pub interval_s: i64,
    /// Next boundary, a unix second.
    pub next_at: i64,
}

impl Schedule {
    /// Returns the next boundary. One that the platform cannot represent is the epoch.
    ///
    /// ```
    /// # fn example(schedule: alkstore::Schedule) {
    /// println!("{} fires at {:?}", schedule.name, schedule.next_time());
    /// # }
    /// ```
    #[must_use]
    pub fn next_time(&self) -> SystemTime {
        crate::times::system_time(self.next_at)
    }
}
