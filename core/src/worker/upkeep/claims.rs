//! The claims that a worker holds, and their heartbeats on the background runtime.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::engine::{
    Backoff, ClaimId, Engine, Job, LONGEST_WAIT, Scope, Settlement, Spawner, locked, only,
};
use crate::error::{Error, Result};
use crate::stop::StopToken;
use crate::store::Store;
use crate::worker::caught;
use crate::worker::summary::{Counters, End};

/// Longest time from a heartbeat that failed to the next one.
const RETRY: Duration = Duration::from_secs(1);
/// Shortest time for the answer to a heartbeat.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The claims of a worker.
#[derive(Debug)]
pub(crate) struct Claims<E: Engine> {
    store: Store<E>,
    held: Mutex<Held>,
    background: Spawner,
    failures: Mutex<Backoff>,
    /// Notified when the next heartbeat may be earlier than before.
    changed: Notify,
    pub(crate) counters: Counters,
}

#[derive(Debug, Default)]
struct Held {
    /// Number of the last claim.
    last: u64,
    claims: FxHashMap<u64, Claim>,
    /// Time at which the heartbeats next look at the claims.
    wakes_at: Option<Instant>,
    /// Time at which the worker last heard of a cancellation, by queue.
    checked_at: FxHashMap<Box<str>, Instant>,
}

#[derive(Debug, Clone)]
struct Claim {
    queue: Arc<str>,
    id: i64,
    claims: i64,
    /// Lease in seconds.
    lease_s: i64,
    /// Time of the next heartbeat.
    heartbeat_at: Instant,
    /// End of the lease, unless a heartbeat succeeds before.
    ends_at: Instant,
    cancel: StopToken,
    /// Times at which a running attempt with a time limit is cancelled, and then abandoned.
    cancel_at: Option<Instant>,
    abandon_at: Option<Instant>,
    /// The attempt ended without completing the job, or is overdue. The claim lapses, or is released by the stop of
    /// the worker.
    abandoned: bool,
}

impl Claim {
    fn id(&self) -> ClaimId<'_> {
        ClaimId {
            queue: &self.queue,
            id: self.id,
            claims: self.claims,
        }
    }

    /// Returns the time of the next heartbeat or limit.
    fn due_at(&self) -> Instant {
        self.cancel_at
            .map_or(self.heartbeat_at, |at| at.min(self.heartbeat_at))
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(self.lease_s.unsigned_abs()).min(LONGEST_WAIT)
    }

    /// Starts a new lease at the time of its request. The answer may be older than a cancellation that was heard of
    /// since; then the next heartbeat is due at once.
    fn renew(&mut self, requested: Instant, checked_at: &FxHashMap<Box<str>, Instant>) {
        let lease = self.lease();
        // A third of the lease leaves time for two more attempts. The jitter spreads the workers.
        let regular = requested + lease.mul_f64(0.25 + fastrand::f64() / 12.0);
        let checked_at = checked_at.get(&*self.queue).copied();
        self.heartbeat_at = checked_at.filter(|at| *at > requested).unwrap_or(regular);
        self.ends_at = requested + lease;
    }
}

impl<E: Engine> Claims<E> {
    pub(crate) fn new(store: Store<E>) -> Result<Self> {
        Ok(Self {
            background: store.background().spawner()?,
            failures: Mutex::new(Backoff::new(RETRY, RETRY)),
            store,
            held: Mutex::default(),
            changed: Notify::new(),
            counters: Counters::default(),
        })
    }

    /// Returns the time by the clock of the heartbeats. That of the application may be paused.
    pub(crate) fn now(&self) -> Instant {
        match self.background.is_current() {
            true => Instant::now(),
            false => std::time::Instant::now().into(),
        }
    }

    /// Wakes the heartbeats if they sleep past this time.
    fn wake_by(&self, held: &mut Held, time: Instant) {
        if held.wakes_at.is_none_or(|at| time < at) {
            held.wakes_at = Some(time);
            self.changed.notify_one();
        }
    }

    /// Keeps a claim alive until the returned guard is dropped. `cancel` is cancelled if the claim is
    /// lost.
    pub(crate) fn hold(
        self: &Arc<Self>,
        queue: &Arc<str>,
        job: &Job,
        claimed: Instant,
        cancel: StopToken,
    ) -> HeldClaim<E> {
        let mut claim = Claim {
            queue: Arc::clone(queue),
            id: job.id,
            claims: job.claims,
            lease_s: job.visibility_timeout_s,
            heartbeat_at: claimed,
            ends_at: claimed,
            cancel,
            abandoned: false,
            cancel_at: None,
            abandon_at: None,
        };
        let mut held = self.held();
        claim.renew(claimed, &held.checked_at);
        held.last += 1;
        let number = held.last;
        self.wake_by(&mut held, claim.heartbeat_at);
        held.claims.insert(number, claim);
        HeldClaim {
            claims: Arc::clone(self),
            number,
        }
    }

    /// Sends heartbeats until the result is dropped, one call for all claims with the same lease.
    pub(crate) fn send_heartbeats(self: &Arc<Self>) -> impl Future<Output = Result<()>> + use<E> {
        let claims = Arc::clone(self);
        self.background.run(async move {
            loop {
                let next = claims.held().wakes_at;
                tokio::select! {
                    () = claims.changed.notified() => {}
                    () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                        claims.heartbeat().await;
                        let mut held = claims.held();
                        let alive = held.claims.values().filter(|claim| !claim.abandoned);
                        held.wakes_at = alive.map(Claim::due_at).min();
                    }
                }
            }
        })
    }

    fn apply_limits(&self, now: Instant) {
        for claim in self.held().claims.values_mut() {
            if claim.cancel_at.take_if(|at| *at <= now).is_some() {
                claim.cancel.cancel();
            }
            claim.abandoned |= claim.abandon_at.is_some_and(|at| at <= now);
        }
    }

    /// Returns `true` if it holds the current claim of a job.
    pub(crate) fn has(&self, job: &Job) -> bool {
        let is_current = |claim: &Claim| (claim.id, claim.claims) == (job.id, job.claims);
        self.held().claims.values().any(is_current)
    }

    /// Extends the claims of a queue at once, which also finds those of cancelled jobs.
    pub(crate) fn check_now(&self, queue: &str) {
        let now = self.now();
        let mut held = self.held();
        let claims = held.claims.values_mut();
        claims
            .filter(|claim| *claim.queue == *queue)
            .for_each(|claim| claim.heartbeat_at = claim.heartbeat_at.min(now));
        let checked_at = held.checked_at.entry(queue.into()).or_insert(now);
        *checked_at = now.max(*checked_at);
        self.wake_by(&mut held, now);
    }

    /// Extends all claims that have the lease of the claim that has been due for longest.
    async fn heartbeat(&self) {
        let requested = Instant::now();
        self.apply_limits(requested);
        let claims: Vec<_> = {
            let held = self.held();
            let alive = || held.claims.iter().filter(|(_, claim)| !claim.abandoned);
            let due = alive().min_by_key(|(_, claim)| claim.heartbeat_at);
            let due = due.filter(|(_, claim)| claim.heartbeat_at <= requested);
            let Some(lease_s) = due.map(|(_, claim)| claim.lease_s) else {
                return;
            };
            let same = alive().filter(|(_, claim)| claim.lease_s == lease_s);
            same.map(|(number, claim)| (*number, claim.clone()))
                .collect()
        };
        let extended = self.extend_in_time(&claims).await;
        let is_paused = self.store.engine().leases_are_paused();
        if extended.is_ok() || !is_paused {
            locked(&self.failures).note(&extended, |error| {
                tracing::warn!(%error, claims = claims.len(), "a heartbeat failed and is sent again");
            });
        }
        let mut held = self.held();
        let held = &mut *held;
        for (n, (number, _)) in claims.iter().enumerate() {
            let Some(claim) = held.claims.get_mut(number) else {
                continue;
            };
            match &extended {
                Ok(landed) if landed.get(n) == Some(&Some(true)) => {
                    claim.renew(requested, &held.checked_at)
                }
                // A transaction has locked the job. If that commits a cancel, or outlasts the lease, the claim is lost.
                Ok(landed) if landed.get(n) == Some(&None) => {
                    let halfway = (claim.ends_at - requested).max(MIN_TIMEOUT) / 4;
                    claim.heartbeat_at = requested + RETRY.min(halfway);
                }
                // No other worker can take the job either.
                Err(error) if is_paused && error.is_transient() => {
                    claim.heartbeat_at = requested + MIN_TIMEOUT / 10
                }
                Err(_) if Instant::now() < claim.ends_at => {
                    let halfway = (claim.ends_at - requested).max(MIN_TIMEOUT) / 2;
                    claim.heartbeat_at = (requested + RETRY.min(halfway)).min(claim.ends_at);
                }
                // The claim is lost, or its lease has ended without a heartbeat.
                _ => {
                    claim.cancel.cancel();
                    held.claims.remove(number);
                }
            }
        }
    }

    /// Extends claims. Fails when a lease of any claim ends meanwhile, whose attempt must be cancelled then.
    async fn extend_in_time(&self, claims: &[(u64, Claim)]) -> Result<Vec<Option<bool>>> {
        let limit = {
            let held = self.held();
            let alive = held.claims.values().filter(|claim| !claim.abandoned);
            alive.map(|claim| claim.ends_at).min()
        };
        let limit = limit
            .unwrap_or_else(Instant::now)
            .max(Instant::now() + MIN_TIMEOUT);
        let extended = timeout_at(limit, caught(self.extend(claims))).await;
        extended.unwrap_or_else(|elapsed| Err(Error::transient("extending claims", elapsed)))
    }

    async fn extend(&self, claims: &[(u64, Claim)]) -> Result<Vec<Option<bool>>> {
        let ids: Vec<_> = claims.iter().map(|(_, claim)| claim.id()).collect();
        let lease_s = claims.first().map_or(1, |(_, claim)| claim.lease_s);
        let landed = self.store.live()?.try_extend_claims(&ids, lease_s).await?;
        Ok(landed.into_vec())
    }

    /// Releases all claims in one call: their jobs are ready at once, and the attempts do not count.
    pub(crate) async fn release_all(&self) {
        let claims = std::mem::take(&mut self.held().claims);
        if claims.is_empty() {
            return;
        }
        let mut released = caught(self.release(&claims)).await;
        if released.as_ref().is_err_and(Error::is_transient) {
            released = caught(self.release(&claims)).await;
        }
        if let Err(error) = released {
            tracing::warn!(
                error = %format_args!("{error:#}"),
                claims = claims.len(),
                "failed to release the claims of a worker that stops: they lapse"
            );
        }
    }

    /// Releases and counts claims, first those whose jobs are not locked.
    async fn release(&self, claims: &FxHashMap<u64, Claim>) -> Result<()> {
        let ends = Vec::from_iter(claims.values().map(Claim::id).map(Settlement::release));
        let (engine, mut locked) = (self.store.live()?, Vec::new());
        for (end, landed) in std::iter::zip(&ends, engine.try_settle_claims(&ends).await?) {
            match landed {
                Some(landed) => self.counters.add(End::Released, landed.into()),
                None => locked.push(*end),
            }
        }
        for end in locked {
            let landed = only(engine.settle_claims(Scope::AutoCommit, &[end]).await?)?;
            self.counters.add(End::Released, landed.into());
        }
        Ok(())
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        locked(&self.held)
    }
}

impl<E: Engine> Drop for HeldClaim<E> {
    fn drop(&mut self) {
        if let Some(claim) = self.claims.held().claims.get_mut(&self.number) {
            claim.abandoned = true;
        }
    }
}

/// A claim with heartbeats until its attempt is completed.
#[derive(Debug)]
pub(crate) struct HeldClaim<E: Engine> {
    claims: Arc<Claims<E>>,
    number: u64,
}

impl<E: Engine> HeldClaim<E> {
    /// Returns `true` while the worker holds the claim.
    pub(crate) fn is_held(&self) -> bool {
        self.claims.held().claims.contains_key(&self.number)
    }

    /// Cancels the attempt after `limit` and ends its heartbeats `abort` later, unless the result is dropped
    /// before.
    pub(crate) fn limit(&self, limit: Duration, abort: Duration) -> Limit<'_, E> {
        self.set_limit(Some((limit, abort)));
        Limit(self)
    }

    /// Replaces the times of [`HeldClaim::limit`].
    pub(crate) fn set_limit(&self, times: Option<(Duration, Duration)>) {
        let times = times.map(|(limit, abort)| {
            let cancel_at = self.claims.now() + limit.min(LONGEST_WAIT);
            (cancel_at, cancel_at + abort.min(LONGEST_WAIT))
        });
        let mut held = self.claims.held();
        if let Some(claim) = held.claims.get_mut(&self.number) {
            (claim.cancel_at, claim.abandon_at) = times.unzip();
        }
        if let Some((cancel_at, _)) = times {
            self.claims.wake_by(&mut held, cancel_at);
        }
    }

    /// Notes that at least half of the lease was left at this time, although heartbeats may have skipped the job.
    pub(crate) fn note_half_lease(&self, at: Instant) {
        if let Some(claim) = self.claims.held().claims.get_mut(&self.number) {
            claim.ends_at = claim.ends_at.max(at + claim.lease() / 2);
        }
    }

    /// Ends the heartbeats without counting an attempt.
    pub(crate) fn forget(self) {
        self.claims.held().claims.remove(&self.number);
    }

    /// Ends the heartbeats, and counts the attempt. Without this call, the claim is released when the
    /// worker stops.
    pub(crate) fn end(&self, end: End) {
        self.claims.held().claims.remove(&self.number);
        self.claims.counters.add(end, 1);
    }
}

/// The time limit of a running attempt.
pub(crate) struct Limit<'c, E: Engine>(&'c HeldClaim<E>);

impl<E: Engine> Drop for Limit<'_, E> {
    fn drop(&mut self) {
        self.0.set_limit(None);
    }
}
