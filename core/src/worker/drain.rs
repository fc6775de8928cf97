//! Running a worker until nothing is left, for tests.

pub(super) mod drained;
mod jobs;
mod locked;
mod step;
mod time;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::jobs::leases::Leases;
use super::{Shared, Summary, Worker};
use crate::clock::Clock;
use crate::engine::Engine;
use crate::error::Result;
use crate::stop::StopToken;
use drained::Drained;
use locked::LockedJobs;
pub(crate) use step::Turn;
use step::{Step, Sweep};
use time::Time;

/// Longest time until the next job after which an empty claim is repeated. Without a rate, that is an
/// engine's pause for a job that may be locked.
const AT_ONCE: Duration = Duration::from_millis(50);

impl<E: Engine, S: Clone + Send + Sync + 'static> Worker<E, S> {
    /// Runs everything that is ready, with the worker's own handlers, and returns the counts and failures when nothing
    /// is left. An event that fails is tried as often as its [`Consumer`](super::Consumer) allows, or once. If the
    /// handler asks for time to pass, this worker remembers that and the attempts for its later drains.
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
    /// # use alkstore::{Engine, Result, Store, TypedQueue};
    /// # async fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>) -> Result<()> {
    /// let worker = store.worker("test", ()).handle(mail.slots(1), async |_, _to| Ok(()));
    /// assert_eq!(worker.drain_now().await?.failures, []);
    /// # Ok(()) }
    /// ```
    pub async fn drain_now(&self) -> Result<Drained> {
        self.drain_with(&Clock::new(), Duration::ZERO, true).await
    }

    /// Runs everything that becomes ready within `time`: delayed jobs, retries, lapsed claims, the claims of
    /// rates, and schedules. The clock moves from one to the next, and in total as by [`Clock::advance`].
    ///
    /// While an open transaction locks a ready job, the clock moves in steps of a second at most, and of 50 ms or less if the
    /// job's queue has a group rate. So end that transaction before a long drain.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument), before anything runs, if the store does not have this
    /// clock. To find that out, the clock is moved a little for one reading. Otherwise as for [`Worker::drain_now`].
    ///
    /// # Cancel safety
    ///
    /// As for [`Worker::drain_now`]; the clock may have moved.
    ///
    /// ```
    /// # use alkstore::testing::Clock;
    /// # use alkstore::{Engine, HOUR, Result, worker::Worker};
    /// # async fn example<E: Engine>(worker: Worker<E, ()>, clock: Clock) -> Result<()> {
    /// let drained = worker.drain_for(&clock, HOUR).await?;
    /// assert_eq!(drained.dead, 0, "{:?}", drained.failures);
    /// # Ok(()) }
    /// ```
    pub async fn drain_for(&self, clock: &Clock, time: Duration) -> Result<Drained> {
        clock.check_is_of(self.store.live()?).await?;
        self.drain_with(clock, time, true).await
    }

    pub(super) async fn drain_with(
        &self,
        clock: &Clock,
        time: Duration,
        keeps_pauses: bool,
    ) -> Result<Drained> {
        let shared = Arc::new(Shared {
            failures: Some(Mutex::default()),
            keeps_pauses,
            ..self.shared(&StopToken::new())?
        });
        shared.store_death_notices().await?;
        let _progress = shared.reporter.start(&shared.store)?;
        let leases = Leases::new(&shared);
        let _heartbeats = leases.start();
        let mut time = Time::new(clock, time);
        let (mut summary, mut locked) = (Summary::default(), LockedJobs::default());
        loop {
            let sweep = match time.is_at_an_end() {
                true => Sweep::All,
                false => Sweep::WithJobs,
            };
            if time.left().is_zero() {
                // No later turn would find a job that a short one has missed.
                locked.empty_claims.clear();
            }
            let step = Step::new(&leases, sweep, &mut locked.empty_claims);
            let mut waits = step.run(&self.parts).await?;
            let before = std::mem::replace(&mut summary, shared.counters.summary());
            if summary != before {
                locked.note_work();
            }
            if time.left().is_zero() {
                return Ok(shared.drained());
            }
            let mut step = time.left();
            for (next, queue) in &mut waits {
                *next = time.until(*next, *queue).await?;
                if locked.can_skip(*next, *queue).await? {
                    *next = time.until_next_second();
                } else if *next <= AT_ONCE {
                    // A pause may hide a job that is due at the whole second.
                    *next = time.until_next_second().min(*next);
                }
                step = step.min(*next);
            }
            for (_, queue) in waits.into_iter().filter(|(next, _)| *next == step) {
                locked.note_wait(queue);
            }
            time.pass(step, &shared.queues).await?;
        }
    }
}
