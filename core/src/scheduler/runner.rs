//! Leader election and the scheduler's main loop.
//!
//! A runner stands by until it acquires the scheduler lock. As leader, it sleeps until the next
//! tick, lease renewal or schedule change. Standbys also check on the leader, which may be unable
//! to fire some cron schedules or may have left an overlong lease.
//!
//! A process can be paused between checking the lock and writing, so firing must remain safe with
//! two leaders.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::fire;
use crate::backoff::Backoff;
use crate::engine::{Engine, ScheduleOutlook, Scope, Topic};
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::name::SCHEDULER_LOCK;
use crate::outlined::outlined;
use crate::stop::StopToken;
use crate::store::Store;
use crate::wake::WakeReceiver;

/// The leader's lease, which bounds how long schedules stall after it crashes.
const LEASE_S: i64 = 15;
const LEASE: Duration = Duration::from_secs(LEASE_S.unsigned_abs());
/// Longest time between two renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// A renewal that would coincide with a tick is moved this far ahead of it.
const RENEW_MARGIN: Duration = Duration::from_millis(250);
/// Interval at which a standby tries to take over.
const STANDBY_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the backoff after a failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
/// Maximum sleep while waiting for a tick.
const MAX_SLEEP: Duration = Duration::from_secs(3600);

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
    let mut failures = FailureStreak::new();
    while !stop.is_cancelled() {
        match store.engine_if_open()?.listen(Topic::SCHEDULES).await {
            Err(error) if error.is_transient() => {
                timeout(failures.pause(&error), stop.wait()).await.ok();
            }
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Why a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    Stop,
    Woken,
    Timer,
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
        let mut failures = FailureStreak::new();
        let mut check_at = Instant::now();
        while !self.stop.is_cancelled() {
            let sent_at = Instant::now();
            let next = match self.try_to_lead(&mut check_at).await {
                Ok(Some(lock)) => return Ok(Some(Leadership::new(lock, sent_at))),
                Ok(None) => {
                    failures.reset();
                    self.wait(Instant::now() + STANDBY_INTERVAL).await?
                }
                Err(error) if self.store.is_closed() => return Err(error),
                Err(error) if !error.is_transient() && failures.since().elapsed() >= LEASE => {
                    return Err(given_up(error));
                }
                Err(error) => self.pause(Instant::now() + failures.pause(&error)).await?,
            };
            if next == Wakeup::Stop {
                break;
            }
        }
        Ok(None)
    }

    /// Tries to become the leader. Failing that, checks on the leader if `check_at` has passed.
    async fn try_to_lead(&mut self, check_at: &mut Instant) -> Result<Option<Lock<E>>> {
        let lock = self
            .store
            .try_lock_allowing_reserved(SCHEDULER_LOCK, &self.owner, LEASE_S);
        let lock = lock.await?;
        if lock.is_none() && Instant::now() >= *check_at {
            self.check_leader().await?;
            *check_at = Instant::now() + RENEW_INTERVAL;
        }
        Ok(lock)
    }

    /// Shortens an overlong lease, and fires cron schedules that the leader has left overdue. The
    /// leader may lack the `cron` feature. Row locks prevent double firing.
    async fn check_leader(&self) -> Result<()> {
        let engine = self.store.engine_if_open()?;
        shorten_lease(engine).await?;
        #[cfg(feature = "cron")]
        while !self.stop.is_cancelled() && engine.schedule_outlook().await?.is_cron_overdue() {
            if !super::cron::fire(self.store).await? {
                break;
            }
        }
        Ok(())
    }

    async fn lead(&mut self, mut leadership: Leadership<E>) -> Result<()> {
        let owner = &self.owner;
        let token = leadership.lock.token();
        tracing::info!(owner, token, "became the scheduler leader");
        let mut failures = FailureStreak::new();
        loop {
            let attempted_at = Instant::now();
            let next = match leadership.work(self.store).await {
                Ok(until) => {
                    failures.reset();
                    self.wait(until).await?
                }
                Err(Error::LeadershipLost) => return Err(Error::LeadershipLost),
                Err(error) if self.store.is_closed() => return Err(error),
                Err(error) => {
                    // Cap the backoff, so that we make one last attempt as the lease expires.
                    let last = leadership.lease_expires_at.min(failures.since() + LEASE);
                    // Give up only if the attempt began after that deadline. If this process froze
                    // during an earlier attempt, the database may be healthy and a retry will work.
                    if attempted_at >= last {
                        return Err(given_up(error));
                    }
                    let until = Instant::now() + failures.pause(&error);
                    self.pause(until.min(last)).await?
                }
            };
            match next {
                Wakeup::Stop => break,
                Wakeup::Woken => leadership.renew_at = Instant::now(),
                Wakeup::Timer => {}
            }
        }
        leadership.lock.release_or_retry(LEASE).await;
        Ok(())
    }

    /// Waits for a wake, the cancellation or the deadline.
    async fn wait(&mut self, until: Instant) -> Result<Wakeup> {
        tokio::select! {
            biased;
            () = self.stop.wait() => Ok(Wakeup::Stop),
            wake = self.wakes.recv() => match wake {
                Some(_) => Ok(Wakeup::Woken),
                None if self.store.is_closed() => Err(Error::store_closed()),
                None => Err(self.store.engine().fatal_error().unwrap_or(Error::Closed)),
            },
            () = sleep_until(until) => Ok(Wakeup::Timer),
        }
    }

    /// Waits after a failure. Wakes do not shorten the back-off.
    async fn pause(&mut self, until: Instant) -> Result<Wakeup> {
        loop {
            match self.wait(until).await? {
                Wakeup::Woken => {}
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
    lease_expires_at: Instant,
    renew_at: Instant,
    /// The last reading of the engine's clock in Unix seconds, used to detect backward jumps.
    clock: i64,
    /// Whether we have already logged that this build can't fire cron schedules.
    has_reported_cron: bool,
    /// Start of the current wait for locked schedules. Each warning restarts it.
    blocked_since: Option<Instant>,
}

impl<E: Engine> Leadership<E> {
    fn new(lock: Lock<E>, sent_at: Instant) -> Self {
        Self {
            lock,
            lease_expires_at: sent_at + LEASE,
            renew_at: sent_at,
            clock: i64::MIN,
            has_reported_cron: false,
            blocked_since: None,
        }
    }

    /// Renews the lease if needed, fires due schedules, and returns when to check again.
    async fn work(&mut self, store: &Store<E>) -> Result<Instant> {
        let mut sent_at = Instant::now();
        if sent_at >= self.renew_at {
            self.renew(store, sent_at).await?;
            sent_at = Instant::now();
        }
        let outlook = store.engine_if_open()?.schedule_outlook().await?;
        if !cfg!(feature = "cron") && outlook.is_cron_due() && !self.has_reported_cron {
            self.has_reported_cron = true;
            tracing::error!(
                "cron schedules will not fire: the leader was built without the `cron` feature"
            );
        }
        let went_back = outlook.intervals.now < self.clock;
        self.clock = outlook.intervals.now;
        if went_back {
            store.engine_if_open()?.reset_boundaries().await?;
            return Ok(sent_at);
        }
        let until_next = outlook.until_next();
        if until_next != Some(Duration::ZERO) {
            self.blocked_since = None;
        }
        match until_next {
            None => Ok(self.renew_at),
            Some(Duration::ZERO) => {
                if fire::due(store, &outlook).await? {
                    return Ok(sent_at);
                }
                self.report_blocked(store, &outlook).await;
                Ok(Instant::now() + fire::LOCKED_RETRY_DELAY)
            }
            // Measure from when the request was sent. This cancels out the latency, so the next
            // request reaches the database just as the tick is due.
            Some(until_tick) => Ok(self.next_wakeup(sent_at + until_tick.min(MAX_SLEEP))),
        }
    }

    /// Warns once per lease period while due schedules stay locked. Brief locks are routine.
    async fn report_blocked(&mut self, store: &Store<E>, outlook: &ScheduleOutlook) {
        let since = self.blocked_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= LEASE {
            *since = Instant::now();
            let schedule = outlined(fire::name_of_due(store, outlook)).await;
            tracing::warn!(
                schedule,
                "a due schedule cannot fire: another transaction has locked it"
            );
        }
    }

    /// Renews the lease, and corrects ticks displaced by a clock jump. An expired lease, for
    /// example after the host was suspended, is resumed unless another runner has led since.
    async fn renew(&mut self, store: &Store<E>, sent_at: Instant) -> Result<()> {
        if !self.lock.resume(LEASE_S).await? {
            return Err(Error::LeadershipLost);
        }
        self.lease_expires_at = sent_at + LEASE;
        store.engine_if_open()?.reset_boundaries().await?;
        self.renew_at = sent_at + RENEW_INTERVAL;
        Ok(())
    }

    /// Returns when to wake up, given a tick at `next`. Brings the renewal forward if it would
    /// otherwise delay that tick.
    fn next_wakeup(&mut self, next: Instant) -> Instant {
        if next < self.renew_at {
            return next;
        }
        let before = next.checked_sub(RENEW_MARGIN).unwrap_or(next);
        self.renew_at = self.renew_at.min(before);
        self.renew_at
    }
}

/// Consecutive failures of a loop.
struct FailureStreak {
    first: Option<Instant>,
    attempts: u64,
    backoff: Backoff,
}

impl FailureStreak {
    fn new() -> Self {
        Self {
            first: None,
            attempts: 0,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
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
        let error = format!("{error:#}");
        let attempts = self.attempts;
        if attempts.is_power_of_two() {
            tracing::warn!(error, attempts, "the scheduler failed, retrying");
        } else {
            tracing::debug!(error, attempts, "the scheduler failed, retrying");
        }
        self.backoff.pause()
    }

    /// Records a success.
    fn reset(&mut self) {
        if self.attempts > 0 {
            tracing::info!(attempts = self.attempts, "the scheduler has recovered");
            *self = Self::new();
        }
    }
}

/// Creates the error of a runner that gives up.
fn given_up(error: Error) -> Error {
    error.with_context("the scheduler gave up after failing for a whole lease period")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn giving_up_keeps_the_errors_kind() {
        assert!(given_up(Error::unsupported("call", "cause")).is_unsupported());
        assert!(given_up(Error::locked("call", "cause")).is_locked());
    }
}
