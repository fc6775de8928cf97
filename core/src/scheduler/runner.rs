//! Leader election and the scheduler's main loop.
//!
//! A runner stands by until it acquires the scheduler lock. As leader, it sleeps until the next
//! tick, lease renewal or schedule change. Standbys also check on the leader, which may be unable
//! to fire some cron schedules or may have left an overlong lease.
//!
//! A process can be paused between checking the lock and writing, so firing must remain safe with
//! two leaders. See `docs/decisions/scheduler.md`.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::fire;
use crate::backoff::Backoff;
use crate::engine::{Engine, Scope, Topic};
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::name::SCHEDULER_LOCK;
use crate::stop::StopToken;
use crate::store::Store;
use crate::wake::WakeReceiver;

/// The leader's lease, which bounds how long schedules stall after it crashes.
const LEASE_S: i64 = 15;
const LEASE: Duration = Duration::from_secs(LEASE_S.unsigned_abs());
/// Longest time between two renewals.
const RENEW: Duration = Duration::from_secs(5);
/// A renewal that would coincide with a tick is moved this far ahead of it.
const AHEAD: Duration = Duration::from_millis(250);
/// Interval at which a standby tries to take over.
const STAND_BY: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failure.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(4));
/// Maximum sleep while waiting for a tick.
const FAR: Duration = Duration::from_secs(3600);

/// Waits to become the leader, then fires schedules until `stop` is cancelled.
pub(super) async fn run<E: Engine>(store: &Store<E>, stop: &StopToken) -> Result<()> {
    let Some(wakes) = listen(store, stop).await? else {
        return Ok(());
    };
    // Use a random owner, because a host or process name could be reused after a restart.
    let owner = format!("{:032x}", fastrand::u128(..));
    let mut runner = Runner {
        store,
        wakes,
        stop,
        owner,
    };
    match runner.stand_by().await? {
        Some(leadership) => runner.lead(leadership).await,
        None => Ok(()),
    }
}

/// Listens for schedule changes. Returns `None` if `stop` is cancelled first.
async fn listen<E: Engine>(store: &Store<E>, stop: &StopToken) -> Result<Option<WakeReceiver>> {
    let mut failing = Failing::new();
    while !stop.is_cancelled() {
        match store.live()?.listen(Topic::SCHEDULES).await {
            Err(error) if error.is_transient() => {
                timeout(failing.pause(&error), stop.cancelled()).await.ok();
            }
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Why a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Stop,
    Woken,
    Time,
}

struct Runner<'s, E: Engine> {
    store: &'s Store<E>,
    wakes: WakeReceiver,
    stop: &'s StopToken,
    owner: String,
}

impl<E: Engine> Runner<'_, E> {
    /// Waits to become the leader. Returns `None` if `stop` is cancelled first.
    async fn stand_by(&mut self) -> Result<Option<Leadership<E>>> {
        let mut failing = Failing::new();
        let mut check_at = Instant::now();
        while !self.stop.is_cancelled() {
            let asked = Instant::now();
            let next = match self.try_to_lead(&mut check_at).await {
                Ok(Some(lock)) => return Ok(Some(Leadership::new(lock, asked))),
                Ok(None) => {
                    failing.ended();
                    self.wait(Instant::now() + STAND_BY).await?
                }
                Err(error) if self.store.is_closed() => return Err(error),
                Err(error) if !error.is_transient() && failing.since().elapsed() >= LEASE => {
                    return Err(given_up(error));
                }
                Err(error) => self.pause(Instant::now() + failing.pause(&error)).await?,
            };
            if next == Next::Stop {
                break;
            }
        }
        Ok(None)
    }

    /// Tries to become the leader. Failing that, checks on the leader if `check_at` has passed.
    async fn try_to_lead(&mut self, check_at: &mut Instant) -> Result<Option<Lock<E>>> {
        let lock = self.store.lock_any(SCHEDULER_LOCK, &self.owner, LEASE_S);
        let lock = lock.await?;
        if lock.is_none() && Instant::now() >= *check_at {
            self.check_leader().await?;
            *check_at = Instant::now() + RENEW;
        }
        Ok(lock)
    }

    /// Shortens an overlong lease, and fires cron schedules that the leader has left overdue. The
    /// leader may be an older release or lack the `cron` feature. Row locks prevent double firing.
    async fn check_leader(&self) -> Result<()> {
        let engine = self.store.live()?;
        shorten_lease(engine).await?;
        #[cfg(feature = "cron")]
        while !self.stop.is_cancelled() && engine.schedule_outlook().await?.is_cron_left() {
            super::cron::fire(self.store).await?;
        }
        Ok(())
    }

    async fn lead(&mut self, mut leadership: Leadership<E>) -> Result<()> {
        let (owner, token) = (&self.owner, leadership.lock.token());
        tracing::info!(owner, token, "became the scheduler leader");
        let mut failing = Failing::new();
        loop {
            let next = match leadership.work(self.store).await {
                Ok(until) => {
                    failing.ended();
                    self.wait(until).await?
                }
                Err(Error::LeadershipLost) => return Err(Error::LeadershipLost),
                Err(error) if self.store.is_closed() => return Err(error),
                Err(error) => {
                    // Cap the backoff, so that we make one last attempt as the lease expires.
                    let last = leadership.ends_at.min(failing.since() + LEASE);
                    if Instant::now() >= last {
                        return Err(given_up(error));
                    }
                    let until = Instant::now() + failing.pause(&error);
                    self.pause(until.min(last)).await?
                }
            };
            match next {
                Next::Stop => break,
                Next::Woken => leadership.renew_at = Instant::now(),
                Next::Time => {}
            }
        }
        // If the release fails, the lease will expire anyway, so shutdown still succeeds.
        leadership.lock.release().await.ok();
        Ok(())
    }

    /// Waits for a wake, the cancellation or the deadline.
    async fn wait(&mut self, until: Instant) -> Result<Next> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Ok(Next::Stop),
            wake = self.wakes.recv() => match wake {
                Some(_) => Ok(Next::Woken),
                None if self.store.is_closed() => Err(Error::store_closed()),
                None => Err(Error::Closed),
            },
            () = sleep_until(until) => Ok(Next::Time),
        }
    }

    /// Waits after a failure. Wakes do not shorten the back-off.
    async fn pause(&mut self, until: Instant) -> Result<Next> {
        loop {
            match self.wait(until).await? {
                Next::Woken => {}
                next => return Ok(next),
            }
        }
    }
}

/// Caps the leader's lease at [`LEASE_S`] from now.
///
/// A clock that was ahead can leave a deadline far in the future, which would block failover. A
/// live leader is unaffected, because it renews in time. The runner knows the lease's length, so
/// this works even if the engine hasn't stored it.
async fn shorten_lease<E: Engine>(engine: &E) -> Result<()> {
    // The listing starts after the given name. Only reserved names sort between this prefix and the
    // scheduler lock, so no application lock can come first.
    let before = &SCHEDULER_LOCK[..SCHEDULER_LOCK.len() - 1];
    let locks = engine.list_locks(before, 1).await?;
    let Some(lock) = locks.first().filter(|lock| lock.name == SCHEDULER_LOCK) else {
        return Ok(());
    };
    let now = engine.read_clock(Scope::AutoCommit).await?;
    if lock.expires_at > now.saturating_add(LEASE_S) {
        engine
            .renew_lock(SCHEDULER_LOCK, lock.token, LEASE_S)
            .await?;
    }
    Ok(())
}

/// A runner's state while it is the leader.
struct Leadership<E> {
    lock: Lock<E>,
    /// End of the lease, unless it is renewed.
    ends_at: Instant,
    renew_at: Instant,
    /// The last reading of the engine's clock in Unix seconds, used to detect backward jumps.
    clock: i64,
    /// Whether we have already logged that this build can't fire cron schedules.
    has_reported_cron: bool,
}

impl<E: Engine> Leadership<E> {
    fn new(lock: Lock<E>, asked: Instant) -> Self {
        Self {
            lock,
            ends_at: asked + LEASE,
            renew_at: asked,
            clock: i64::MIN,
            has_reported_cron: false,
        }
    }

    /// Renews the lease if needed, fires due schedules, and returns when to check again.
    async fn work(&mut self, store: &Store<E>) -> Result<Instant> {
        let mut asked = Instant::now();
        if asked >= self.renew_at {
            self.renew(store, asked).await?;
            asked = Instant::now();
        }
        let outlook = store.live()?.schedule_outlook().await?;
        if !cfg!(feature = "cron") && outlook.is_cron_due() && !self.has_reported_cron {
            self.has_reported_cron = true;
            tracing::error!(
                "cron schedules will not fire: the leader was built without the `cron` feature"
            );
        }
        let went_back = outlook.intervals.now < self.clock;
        self.clock = outlook.intervals.now;
        if went_back {
            store.live()?.reset_boundaries().await?;
            return Ok(asked);
        }
        match outlook.until_next() {
            None => Ok(self.renew_at),
            Some(Duration::ZERO) => {
                fire::due(store, &outlook).await?;
                Ok(asked)
            }
            // Measure from when the request was sent. This cancels out the latency, so the next
            // request reaches the database just as the tick is due.
            Some(ahead) => Ok(self.next_look(asked + ahead.min(FAR))),
        }
    }

    /// Renews the lease, and corrects ticks displaced by a clock jump. An expired lease, for
    /// example after the host was suspended, is resumed unless another runner has led since.
    async fn renew(&mut self, store: &Store<E>, asked: Instant) -> Result<()> {
        if !self.lock.resume(LEASE_S).await? {
            return Err(Error::LeadershipLost);
        }
        self.ends_at = asked + LEASE;
        store.live()?.reset_boundaries().await?;
        self.renew_at = asked + RENEW;
        Ok(())
    }

    /// Returns when to wake up, given a tick at `next`. Brings the renewal forward if it would
    /// otherwise delay that tick.
    fn next_look(&mut self, next: Instant) -> Instant {
        if next < self.renew_at {
            return next;
        }
        let before = next.checked_sub(AHEAD).unwrap_or(next);
        self.renew_at = self.renew_at.min(before);
        self.renew_at
    }
}

/// Consecutive failures of a loop.
struct Failing {
    first: Option<Instant>,
    attempts: u64,
    pauses: Backoff,
}

impl Failing {
    fn new() -> Self {
        Self {
            first: None,
            attempts: 0,
            pauses: Backoff::new(PAUSES.0, PAUSES.1),
        }
    }

    /// Returns the time of the first failure, which is now if there was none.
    fn since(&mut self) -> Instant {
        *self.first.get_or_insert_with(Instant::now)
    }

    /// Records a failure and returns the pause after it. Warnings become rarer, so that a long
    /// outage does not flood the log.
    fn pause(&mut self, error: &Error) -> Duration {
        self.since();
        self.attempts += 1;
        let (error, attempts) = (format!("{error:#}"), self.attempts);
        if attempts.is_power_of_two() {
            tracing::warn!(error, attempts, "the scheduler failed, retrying");
        } else {
            tracing::debug!(error, attempts, "the scheduler failed, retrying");
        }
        self.pauses.pause()
    }

    /// Records a success.
    fn ended(&mut self) {
        if self.attempts > 0 {
            tracing::info!(attempts = self.attempts, "the scheduler has recovered");
            *self = Self::new();
        }
    }
}

/// Creates the error of a runner that gives up.
fn given_up(error: Error) -> Error {
    let context = "the scheduler gave up after failing for a whole lease period";
    match error {
        Error::Database(_) if error.is_transient() => Error::transient(context, error),
        Error::Database(_) => Error::database(context, error),
        other => other,
    }
}
