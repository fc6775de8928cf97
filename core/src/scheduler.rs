//! Enqueueing jobs at fixed intervals or on a cron schedule.
//!
//! Any number of processes can run the scheduler, but each tick (a *boundary* in the code) must
//! fire only once. So a tick's job is enqueued in the same transaction that advances the schedule
//! ([`fire`]). Leader election ([`runner`]) only avoids duplicate work, and correctness doesn't
//! depend on it.

pub(crate) mod builder;
mod control;
#[cfg(feature = "cron")]
pub(crate) mod cron;
mod fire;
mod outlook;
mod rules;
mod runner;
mod shift;
mod spec;
#[cfg(feature = "cron")]
mod syntax;
mod ticks;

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

/// How long shutdown waits for an unresponsive database.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// # Low-level scheduling
///
/// Most applications create schedules with [`JobBuilder::every`](crate::JobBuilder::every), and let
/// their [workers](crate::worker::Worker::schedules) fire them.
impl<E: Engine> Store<E> {
    /// Creates or replaces the schedule `name`, which enqueues `payload` into `queue` at a fixed
    /// interval, with the options `opts`.
    ///
    /// Most applications should use [`JobBuilder::every`](crate::JobBuilder::every) instead, or
    /// `JobBuilder::cron` for times of day. Schedules fire while a worker for their queue or
    /// [`Store::run_schedules`] is running.
    ///
    /// `spec` is `@every <n><unit>`, where the unit is `s`, `m`, `h` or `d`. The first tick is one
    /// interval from now, so `@every 1d` counts from registration rather than from midnight.
    ///
    /// Registering the same spec again keeps the next tick, unless a clock jump has left it more
    /// than one interval away. A different spec resets the next tick. A paused schedule stays
    /// paused.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] or [`Error::ReservedName`] for a bad schedule or queue name.
    /// - [`Error::InvalidSpec`] if `spec` is invalid.
    /// - [`Error::InvalidArgument`] if an option is out of range or the engine can't store it.
    /// - [`Error::Codec`] if the payload can't be encoded.
    /// - [`Error::Database`] if the write fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have stored the schedule.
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
        let priority = opts.priority;
        let expires = opts.expires;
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
        let next_at = self.engine_if_open()?.upsert_schedule(&new).await?;
        let name = name.to_owned();
        let spec = spec.to_owned();
        let queue = queue.to_owned();
        Ok(Schedule {
            name,
            spec,
            queue,
            interval_s,
            next_at,
        })
    }

    /// Deletes an interval or cron schedule, and returns `false` if it doesn't exist. Jobs that it
    /// has already enqueued are unaffected.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`], [`Error::ReservedName`]; [`Error::Database`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have deleted the schedule.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let was_there = store.unschedule("sweep").await?;
    /// # Ok(()) }
    /// ```
    pub async fn unschedule(&self, name: &str) -> Result<bool> {
        name::check_shared(name)?;
        self.engine_if_open()?.delete_schedule(name).await
    }

    /// Runs the scheduler until `stop` is cancelled.
    ///
    /// Any number of processes can call this. One becomes the leader, and a standby takes over when
    /// the leader shuts down or, after a crash, when its 15-second lease expires. Standbys also
    /// fire cron schedules that the leader leaves overdue. Each tick's job is enqueued in the
    /// transaction that advances the schedule, so a tick fires once even if two processes both
    /// believe they are the leader.
    ///
    /// After downtime, a schedule created with the job builder follows its
    /// [`CatchUp`](crate::CatchUp) rule. One created with [`Store::schedule`] fires the latest 64
    /// missed ticks and skips older ones. Downtime doesn't shift future ticks.
    ///
    /// The leader sleeps until the next tick by the engine's clock, or until a schedule is added or
    /// changed. It renews its lease every 5 seconds. A job counts as ready from the time its
    /// schedule was due. If a clock jump leaves a tick more than one interval away, or the lease
    /// too far in the future, this is corrected within 5 seconds.
    ///
    /// While the database is unreachable, the scheduler retries with increasing backoff. It logs a
    /// warning on the first, second, fourth and eighth failure, and so on.
    ///
    /// # Errors
    ///
    /// - [`Error::LeadershipLost`] if another scheduler has taken over from this one.
    /// - [`Error::Closed`] if the database is gone.
    /// - [`Error::Database`] if the store is closed, or if the leader's calls keep failing for the
    ///   length of its lease and a final attempt fails too. That failure is the error's source. A
    ///   standby retries transient errors indefinitely.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the scheduler immediately, but standbys must wait for its lease to
    /// expire. Cancel `stop` instead to hand over promptly. The call then returns within 2 seconds,
    /// even if the database is unresponsive.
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
            stop.wait().await;
            sleep(SHUTDOWN_TIMEOUT).await;
        };
        let store = self.clone();
        let token = stop.clone();
        let runner = async move { runner::run(&store, &token).await };
        let runner = match self.background().wait_for_spawner(&stop).await {
            Some(spawner) => spawner.run(runner.in_current_span()),
            None => return Ok(()),
        };
        tokio::select! {
            biased;
            ended = runner => ended?,
            // The database is unresponsive, so leave the lease to expire.
            () = overdue => Ok(()),
        }
    }
}

/// Rejects a schedule that the engine can't store in full.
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

/// Rejects job settings that the engine can't store with a schedule.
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

/// Fires a batch of due schedules. Returns zero if any were due, or else the time to the next tick.
/// If every due schedule is locked, waits for up to the engine's operation timeout.
pub(crate) async fn fire_due<E: Engine>(store: &Store<E>) -> Result<Option<Duration>> {
    let began = tokio::time::Instant::now();
    loop {
        let engine = store.engine_if_open()?;
        let outlook = engine.schedule_outlook().await?;
        let until_next = outlook.until_next();
        if until_next != Some(Duration::ZERO) || fire::due(store, &outlook).await? {
            return Ok(until_next);
        }
        if began.elapsed() >= engine.batching().timeout {
            let reason = match fire::name_of_due(store, &outlook).await {
                Some(name) => format!("another transaction has locked the schedule {name:?}"),
                None => "another transaction has locked the schedule".to_owned(),
            };
            return Err(Error::transient("firing a schedule timed out", reason));
        }
        tokio::time::sleep(fire::LOCKED_RETRY_DELAY).await;
    }
}

/// A stored schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// Name of the schedule.
    pub name: String,
    /// The interval spec or cron expression, as it was given.
    pub spec: String,
    /// The queue that receives the jobs.
    pub queue: String,
    /// Interval of the spec in seconds; 0 for a cron schedule.
    pub interval_s: i64,
    /// The next scheduled time, in Unix seconds.
    pub next_at: i64,
}

impl Schedule {
    /// Returns the next scheduled time, or the Unix epoch if the platform can't represent it.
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
