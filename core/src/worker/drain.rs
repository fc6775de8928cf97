//! Running a worker until nothing is left, for tests.

mod time;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::jobs::{Attempts, QueuePart};
use super::run::{Part, Shared};
use super::{Summary, Worker};
use crate::engine::Engine;
use crate::error::Result;
use crate::scheduler;
use crate::stop::StopToken;
use crate::testing::Clock;
use time::Time;

/// Longest time until the next job after which an empty claim is repeated. Without a rate, that is an
/// engine's pause for a job that may be locked.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Number of empty claims after which a drain checks that they have ended any job.
const EMPTY_CLAIMS: usize = 50;

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs everything that is ready, with the worker's own handlers, and returns when nothing is left.
    /// An event that fails is tried as often as [`Worker::stream_with`] allows, or once.
    ///
    /// # Errors
    ///
    /// Those of [`Worker::run`], and the first error of the database.
    ///
    /// # Cancel safety
    ///
    /// A dropped call drops its attempts, whose claims lapse.
    ///
    /// ```
    /// # use alkstore::worker::Done;
    /// # use alkstore::{Engine, Result, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
    /// let worker = store.worker("test", ()).queue(&mail, 1, async |_, _to| Ok(Done));
    /// assert_eq!(worker.drain().await?.retried, 0);
    /// # Ok(()) }
    /// ```
    pub async fn drain(&self) -> Result<Summary> {
        let shared = Arc::new(self.shared(&StopToken::new())?);
        self.drain_all(&shared).await?;
        Ok(shared.claims.counters.summary())
    }

    /// Runs everything that becomes ready within `time`: delayed jobs, retries, lapsed claims, the claims of
    /// rates, and schedules. The clock of the store moves from one to the next, and by `time` in total.
    ///
    /// # Errors
    ///
    /// As for [`Worker::drain`].
    ///
    /// # Cancel safety
    ///
    /// As for [`Worker::drain`]; the clock may have moved.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use alkstore::testing::Clock;
    /// # use alkstore::{Engine, Result, worker::Worker};
    /// # async fn example<E: Engine>(worker: Worker<E, ()>, clock: Clock) -> Result<()> {
    /// let summary = worker.drain_through(&clock, Duration::from_secs(3600)).await?;
    /// assert_eq!(summary.dead, 0);
    /// # Ok(()) }
    /// ```
    pub async fn drain_through(&self, clock: &Clock, time: Duration) -> Result<Summary> {
        let shared = Arc::new(self.shared(&StopToken::new())?);
        let mut time = Time::new(clock, time);
        let (mut summary, mut idle_steps) = (Summary::default(), 0_u32);
        loop {
            self.drain_all(&shared).await?;
            let before = std::mem::replace(&mut summary, shared.claims.counters.summary());
            idle_steps = if summary == before {
                idle_steps.saturating_add(1)
            } else {
                0
            };
            if time.left().is_zero() {
                return Ok(summary);
            }
            let (mut step, mut rated) = (time.left(), Vec::new());
            for part in &self.parts {
                let next = part.next(&shared).await?;
                let next = match part {
                    Part::Queue(part) if part.queue.policy().await?.rate.is_some() => {
                        rated.push(&part.queue);
                        next
                    }
                    // All else happens at whole seconds.
                    _ => next.map(|next| Duration::from_secs(next.as_secs().saturating_add(1))),
                };
                step = step.min(match next {
                    // These are the pauses for a job that a transaction has locked.
                    Some(next) if next <= AT_ONCE && idle_steps > 3 => time.until_next_second(),
                    next => next.unwrap_or(step),
                });
            }
            time.pass(step, &rated).await?;
        }
    }

    async fn drain_all(&self, shared: &Arc<Shared<E>>) -> Result<()> {
        let _progress = shared.reporter.start(&shared.store)?;
        let _expiries = shared.expiries.start(&shared.store)?;
        let mut has_worked = true;
        let mut parts: Vec<_> = self.parts.iter().collect();
        while std::mem::take(&mut has_worked) {
            let mut going = Vec::new();
            for part in parts {
                let (had_work, has_stopped) = part.drain(shared).await?;
                has_worked |= had_work;
                if !has_stopped {
                    going.push(part);
                }
            }
            parts = going;
        }
        Ok(())
    }
}

impl<E: Engine> Part<E> {
    /// Does what is ready. Returns whether there was any work, and whether an event failed, which stops its consumer.
    async fn drain(&self, shared: &Arc<Shared<E>>) -> Result<(bool, bool)> {
        let has_worked = match self {
            Self::Queue(queue) => queue.drain(shared).await?,
            Self::Consumer(consumer) => return consumer.try_page(shared).await,
            Self::Forward(forward) => forward.drain(shared).await?,
            Self::Trim(trim) => trim.trim(shared).await.map(|()| false)?,
            Self::Schedules => scheduler::fire_due(&shared.store).await?,
            Self::Sweep(_) => {
                let mut swept = 0;
                for queue in &shared.queues {
                    let counts = queue.sweep_expired().await?;
                    swept += counts.expired + counts.purged;
                }
                swept > 0
            }
        };
        Ok((has_worked, false))
    }

    /// Returns the time until there is something to do.
    async fn next(&self, shared: &Shared<E>) -> Result<Option<Duration>> {
        let engine = shared.store.live()?;
        match self {
            Self::Queue(part) => engine.next_ready(part.queue.shared_name()).await,
            Self::Schedules => Ok(engine.schedule_outlook().await?.until_next()),
            Self::Consumer(_) | Self::Forward(_) | Self::Trim(_) | Self::Sweep(_) => Ok(None),
        }
    }
}

impl<E: Engine> QueuePart<E> {
    /// Runs some jobs, and returns `false` if none can run.
    ///
    /// A claim ends a bounded number of overdue jobs, so it may be empty although a later one is not. But a job that a
    /// transaction has locked stays ready, and no claim gets it.
    async fn drain(&self, shared: &Arc<Shared<E>>) -> Result<bool> {
        let (engine, name) = (shared.store.live()?, &**self.queue.shared_name());
        let mut dead = None;
        loop {
            for _ in 0..EMPTY_CLAIMS {
                if self.run_one_claim(shared).await? {
                    return Ok(true);
                }
                let is_ready = match engine.next_ready(name).await? {
                    Some(Duration::ZERO) => true,
                    Some(next) if next <= AT_ONCE => self.queue.policy().await?.rate.is_none(),
                    _ => false,
                };
                if !is_ready {
                    return Ok(false);
                }
            }
            let counts = engine.count_jobs(&[name], i64::MAX).await?;
            let counted = counts.first().map(|counts| counts.dead);
            if std::mem::replace(&mut dead, counted) == counted {
                return Ok(false);
            }
        }
    }

    async fn run_one_claim(&self, shared: &Arc<Shared<E>>) -> Result<bool> {
        let attempts = Attempts::new(self, shared);
        let slots = u32::try_from(self.slots).unwrap_or(u32::MAX);
        let free = Arc::new(Semaphore::new(self.slots))
            .acquire_many_owned(slots)
            .await;
        let Ok(free) = free else { return Ok(false) };
        let (started, _) = self
            .start_attempts(free, None, None, &attempts, shared)
            .await?;
        attempts.slots.ended().await;
        attempts.done.close();
        attempts.done.complete_all(shared).await;
        Ok(started > 0)
    }
}
