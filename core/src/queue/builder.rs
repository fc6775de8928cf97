//! The builder of jobs.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use smallvec::SmallVec;

use super::Queue;
use super::request::{Prepared, Request, Sent, Unique};
use super::typed::TypedQueue;
use crate::engine::{Engine, Enqueued, JobSettings, OnConflict, RunAt, Scope};
use crate::error::{Result, refused};
use crate::headers::Headers;
use crate::name::Names;
use crate::options::at_least;
use crate::store::Store;
use crate::times::{SECOND, second_from, system_time};
use crate::tx::{HasConnection, Tx};

impl<E: Engine, T> TypedQueue<E, T> {
    /// Starts a job with this handle's options.
    ///
    /// ```
    /// # use alkstore::{Engine, HOUR, Result, Tx, TypedQueue};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, reminders: TypedQueue<E, u64>) -> Result<()> {
    /// let id = reminders.job(&7).delay(HOUR).group("ada").send_tx(tx).await?;
    /// # Ok(()) }
    /// ```
    pub fn job<'a>(&'a self, payload: &'a T) -> JobBuilder<'a, E, T> {
        JobBuilder::new(self, SmallVec::from_buf([payload]))
    }

    /// Starts a job for each payload. One call enqueues all or none, in this order.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, TypedQueue};
    /// # #[derive(serde::Serialize)] struct Letter { to: String }
    /// # async fn example<E: Engine>(mail: TypedQueue<E, Letter>, letters: Vec<Letter>) -> Result<()> {
    /// let ids = mail.each(&letters).group_by(|letter| &letter.to).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn each<'a>(
        &'a self,
        payloads: impl IntoIterator<Item = &'a T>,
    ) -> JobBuilder<'a, E, T, Vec<i64>> {
        JobBuilder::new(self, payloads.into_iter().collect())
    }
}

/// Jobs that are not sent yet, see [`TypedQueue::job`] and [`TypedQueue::each`]. `R` is the result of sending them.
///
/// Durations count from the call that sends, by the clock of the database. It stores whole seconds, so a job starts or
/// expires up to a second late, and never early. On Postgres a duration with a fraction of a second is rounded up first.
#[derive(Debug)]
#[must_use = "a job is not enqueued until `send` or `send_tx` is awaited"]
pub struct JobBuilder<'a, E, T, R = i64> {
    pub(crate) queue: &'a Queue<E>,
    pub(crate) payloads: SmallVec<[&'a T; 1]>,
    pub(crate) options: Options<'a>,
    result: PhantomData<fn() -> R>,
}

/// The options of a builder, as they were given.
#[derive(Debug)]
pub(crate) struct Options<'a> {
    pub(crate) delay: Option<Duration>,
    pub(crate) run_at: Option<SystemTime>,
    pub(crate) expires: Option<Duration>,
    pub(crate) priority: i64,
    pub(crate) settings: JobSettings,
    pub(crate) headers: Headers,
    pub(crate) groups: Names<'a>,
    pub(crate) unique_for: Option<Duration>,
    keys: Option<(Names<'a>, OnConflict)>,
    /// The quiet time, and the longest.
    debounce: Option<(Duration, Duration)>,
}

impl<'a, E: Engine, T, R> JobBuilder<'a, E, T, R> {
    fn new(queue: &'a Queue<E>, payloads: SmallVec<[&'a T; 1]>) -> Self {
        let options = Options {
            delay: None,
            run_at: None,
            expires: None,
            priority: 0,
            settings: queue.settings,
            headers: Headers::new(),
            groups: Names::Same(None),
            unique_for: None,
            keys: None,
            debounce: None,
        };
        Self {
            queue,
            payloads,
            options,
            result: PhantomData,
        }
    }

    /// Makes the job ready after this time.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.options.delay = Some(delay);
        self
    }

    /// Makes the job ready at this time.
    pub fn run_at(mut self, time: SystemTime) -> Self {
        self.options.run_at = Some(time);
        self
    }

    /// Makes the job a dead letter unless it is done within this time. Together with [`run_at`](Self::run_at), it takes a
    /// further round trip to read the clock.
    pub fn expires(mut self, time: Duration) -> Self {
        self.options.expires = Some(time);
        self
    }

    /// Sets the priority. Higher is claimed first, and the default is 0.
    pub fn priority(mut self, priority: i64) -> Self {
        self.options.priority = priority;
        self
    }

    /// Sets the maximum number of attempts, in place of the handle's.
    pub fn max_attempts(mut self, attempts: i64) -> Self {
        self.options.settings.max_attempts = attempts;
        self
    }

    /// Sets a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.headers.insert(name, value);
        self
    }

    /// Puts the job into a group, such as a tenant or an account. A name has up to 255 bytes.
    ///
    /// The job is [waiting](crate::JobState::Waiting) until a claim finds room for it in its group. Without a
    /// [`Policy::group_limit`](crate::Policy::group_limit()) there always is.
    pub fn group(mut self, group: &'a str) -> Self {
        self.options.groups = Names::Same(Some(group));
        self
    }

    /// Keeps the key taken for this time after the job has ended, so that a delivery that arrives twice is processed once.
    pub fn unique_for(mut self, time: Duration) -> Self {
        self.options.unique_for = Some(time);
        self
    }

    fn keyed<K>(mut self, keys: Names<'a>, on_conflict: OnConflict) -> JobBuilder<'a, E, T, K> {
        self.options.keys = Some((keys, on_conflict));
        JobBuilder {
            queue: self.queue,
            payloads: self.payloads,
            options: self.options,
            result: PhantomData,
        }
    }
}

impl<'a, E: Engine, T> JobBuilder<'a, E, T> {
    /// Gives the job a key, of which the queue has at most one live job: waiting, pending or processing. `on_conflict` says
    /// what happens if the key is taken.
    ///
    /// A key has up to 255 bytes. An open transaction that has enqueued the same key is waited for. Two that enqueue two keys
    /// in opposite order end in a transient error of one of them.
    ///
    /// ```
    /// # use alkstore::{Engine, EnqueueOutcome, OnConflict, Result, TypedQueue};
    /// # async fn example<E: Engine>(reports: TypedQueue<E, u32>) -> Result<()> {
    /// let report = reports.job(&2026).unique("acme", OnConflict::RunAgain).send().await?;
    /// if report.outcome == EnqueueOutcome::WillRunAgain {
    ///     println!("the report {} is being written, and will be written again", report.id);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn unique(self, key: &'a str, on_conflict: OnConflict) -> JobBuilder<'a, E, T, Enqueued> {
        self.keyed(Names::Same(Some(key)), on_conflict)
    }

    /// Runs the job of a key after `quiet` without a further call, and at the latest `longest` after the first. It has the
    /// payload and the options of the last call. A call while it runs leads to another run, after its end. A call while it
    /// waits for a retry replaces it, and is a first one again. Jobs become ready at whole seconds, and the first call gets
    /// all of `quiet`: if `longest` is less than a second more, it counts as a second more.
    ///
    /// ```
    /// # use alkstore::{Engine, MINUTE, Result, SECOND, TypedQueue};
    /// # async fn example<E: Engine>(index: TypedQueue<E, u64>) -> Result<()> {
    /// index.job(&7).debounce("page 7", 10 * SECOND, MINUTE).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn debounce(
        mut self,
        key: &'a str,
        quiet: Duration,
        longest: Duration,
    ) -> JobBuilder<'a, E, T, Enqueued> {
        self.options.debounce = Some((quiet, longest));
        self.unique(key, OnConflict::RunAgain)
    }
}

impl<'a, E: Engine, T, R> JobBuilder<'a, E, T, Vec<R>> {
    /// Puts each job into a [group](Self::group) of its own.
    pub fn group_by<K: Into<Cow<'a, str>>>(mut self, group: impl FnMut(&'a T) -> K) -> Self {
        self.options.groups = Names::of(&self.payloads, group);
        self
    }
}

impl<'a, E: Engine, T> JobBuilder<'a, E, T, Vec<i64>> {
    /// Gives each job a key of its own, as [`JobBuilder::unique`] does.
    ///
    /// ```
    /// # use alkstore::{Engine, OnConflict, Result, TypedQueue};
    /// # async fn example<E: Engine>(index: TypedQueue<E, u64>) -> Result<()> {
    /// index.each(&[1, 2, 3]).unique_by(|page| page.to_string(), OnConflict::Keep).send().await?;
    /// # Ok(()) }
    /// ```
    pub fn unique_by<K: Into<Cow<'a, str>>>(
        self,
        key: impl FnMut(&'a T) -> K,
        on_conflict: OnConflict,
    ) -> JobBuilder<'a, E, T, Vec<Enqueued>> {
        let keys = Names::of(&self.payloads, key);
        self.keyed(keys, on_conflict)
    }

    /// Debounces each job by a key of its own, as [`JobBuilder::debounce`] does.
    pub fn debounce_by<K: Into<Cow<'a, str>>>(
        mut self,
        key: impl FnMut(&'a T) -> K,
        quiet: Duration,
        longest: Duration,
    ) -> JobBuilder<'a, E, T, Vec<Enqueued>> {
        self.options.debounce = Some((quiet, longest));
        self.unique_by(key, OnConflict::RunAgain)
    }
}

impl<E: Engine, T: Serialize + Sync, R: Sent> JobBuilder<'_, E, T, R> {
    /// Enqueues the jobs in a commit of their own.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) for a job that would expire before it is ready, for more than
    /// one of `delay`, `run_at` and `debounce`, for `unique_for` without a key or with `debounce`, for a `longest` below `quiet`
    /// and for `max_attempts` below 1; [`Error::InvalidName`](crate::Error::InvalidName) for a key or a group;
    /// [`Error::Codec`](crate::Error::Codec), [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge);
    /// [`Error::Database`](crate::Error::Database), also if the engine lacks groups or debouncing.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has enqueued all jobs or none.
    pub async fn send(mut self) -> Result<R> {
        let store = self.queue.store();
        let now = match self.options.needs_clock() {
            true => Some(store.live()?.read_clock(Scope::AutoCommit).await?),
            false => None,
        };
        R::of(self.prepare(store, now)?.send(store).await?)
    }

    /// Enqueues the jobs with the commit of a transaction: one of [`Store::begin_tx`], of a handler, or of the application
    /// by [`Store::join_tx`].
    ///
    /// # Errors
    ///
    /// As for [`JobBuilder::send`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    pub async fn send_tx<C: HasConnection<E::Conn>>(mut self, tx: &mut Tx<E, C>) -> Result<R> {
        let now = self.options.clock_in(tx).await?;
        let jobs = self.prepare(&tx.store, now)?;
        R::of(jobs.send_tx(tx).await?)
    }

    /// Converts the times to seconds, and encodes the jobs. `now` is the engine's second, if the options need it.
    pub(super) fn prepare(&mut self, store: &Store<E>, now: Option<i64>) -> Result<Prepared<'_>> {
        let options = &mut self.options;
        let delay = options.checked_delay()?;
        let delay_s = store.seconds_for(delay);
        let run_at = match options.run_at {
            Some(time) => RunAt::At(second_from(time)),
            None if delay_s == 0 => RunAt::Now,
            None => RunAt::After(delay_s),
        };
        let ready_in_s = now.map_or(delay_s, |now| run_at.resolve(now).saturating_sub(now));
        let is_too_late = |expires: Duration| {
            let left = expires.saturating_add(store.engine().clock_subsec().unwrap_or(SECOND));
            let expiry = now.and_then(|now| system_time(now).checked_add(left));
            expiry
                .zip(options.run_at)
                .is_some_and(|(expiry, ready)| expiry <= ready)
        };
        let expires = options.expires.map(|time| match store.seconds_for(time) {
            _ if time <= delay || is_too_late(time) => Err(refused(
                "expires",
                time,
                "the job would expire before it is ready",
            )),
            // Both may have been rounded to the same second.
            seconds => Ok(seconds.max(ready_in_s.saturating_add(1))),
        });
        let longest = |(quiet, longest): (_, Duration)| {
            // It counts from the beginning of the first call's second, and must leave that call its quiet time.
            i64::try_from(longest.as_secs())
                .unwrap_or(i64::MAX)
                .max(seconds_from_any_time(quiet))
        };
        let unique = options.keys.take().map(|(keys, on_conflict)| Unique {
            keys,
            on_conflict,
            // It counts from the second of the job's end, which may be nearly over.
            unique_for_s: options.unique_for.map_or(0, seconds_from_any_time),
            longest_s: options.debounce.map(longest),
        });
        let request = Request {
            queue: self.queue.shared_name(),
            settings: options.settings,
            run_at,
            priority: options.priority,
            expires: expires.transpose()?,
            groups: std::mem::replace(&mut options.groups, Names::Same(None)),
            headers: &options.headers,
            unique,
        };
        request.prepare(store, self.payloads.iter().copied())
    }
}

impl Options<'_> {
    pub(super) fn needs_clock(&self) -> bool {
        self.run_at.is_some() && self.expires.is_some()
    }

    /// Reads the engine's second in a transaction, if the options need it.
    pub(super) async fn clock_in<E: Engine, C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
    ) -> Result<Option<i64>> {
        if !self.needs_clock() {
            return Ok(None);
        }
        let now = tx.run(async |engine, scope| engine.read_clock(scope).await);
        now.await.map(Some)
    }

    /// Validates the options that do not depend on the clock, and returns the delay.
    fn checked_delay(&self) -> Result<Duration> {
        at_least("max_attempts", self.settings.max_attempts, 1)?;
        if let (Some(time), None) = (self.unique_for, &self.keys) {
            return Err(refused("unique_for", time, "the job has no key to keep"));
        }
        if let (Some(time), Some(_)) = (self.unique_for, self.debounce) {
            return Err(refused(
                "unique_for",
                time,
                "it would drop the last calls of `debounce`",
            ));
        }
        match (self.delay, self.debounce, self.run_at) {
            (None, None, _) => Ok(Duration::ZERO),
            (Some(delay), None, None) => Ok(delay),
            (None, Some((quiet, longest)), None) if quiet <= longest => Ok(quiet),
            (None, Some((_, longest)), None) => {
                Err(refused("longest", longest, "it must not be below `quiet`"))
            }
            (Some(time), ..) | (_, Some((time, _)), _) => Err(refused(
                "delay",
                time,
                "a job takes one of `delay`, `run_at` and `debounce`",
            )),
        }
    }
}

/// Returns the seconds to add to a second of which any part has passed, so that at least `time` passes.
pub(crate) fn seconds_from_any_time(time: Duration) -> i64 {
    crate::options::whole_seconds(time).saturating_add((!time.is_zero()).into())
}
