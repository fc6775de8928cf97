//! The loop that claims the jobs of one queue and starts their attempts.

pub(crate) mod attempt;
pub(crate) mod batch;
mod done;
mod lapsed;
mod limit;
pub(crate) mod prefetch;
mod recheck;
pub(crate) mod slots;
pub(crate) mod transaction;
mod waited;
mod wakes;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::upkeep::stalled::ClaimWatch;
use super::{Shared, caught};
use crate::backoff::Backoff;
use crate::engine::{BoundedClaim, Engine, Job};
use crate::error::Result;
use crate::queue::Queue;
use crate::store::turns::Turns;
use crate::telemetry;
use crate::times::SECOND;
use attempt::Claimed;
use done::DoneJobs;
use lapsed::LapsedJobs;
use prefetch::{Ahead, Prefetch, SERIAL_TIME_AHEAD};
use recheck::Recheck;
use slots::{Slots, Start};
use wakes::Wakes;

/// First and longest pause after a failure to claim or to listen.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// Maximum number of slots whose completions and claims share a commit.
const MAX_SHARED: usize = 8;
/// Time limit for the completion of jobs after all attempts have ended.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest and longest time that a stop waits for a claim that is on its way. Between them it is the grace.
const LAST_CLAIM_TIMEOUTS: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(10));

/// Time that the first claim waits for the queue to listen.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of slots of a queue. More have no effect.
const MAX_SLOTS: usize = 1 << 28;
/// Number of jobs for transactions that are claimed together even if they run one by one.
const MIN_TX_SLOTS: usize = 8;

/// The settings of a source of jobs. Where one is `None`, that of the worker holds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claiming {
    pub(crate) slots: usize,
    /// Maximum number of jobs of one attempt.
    pub(crate) jobs_per_slot: usize,
    /// Time for which fewer jobs wait for more.
    pub(crate) wait: Duration,
    pub(crate) prefetch: Option<Prefetch>,
    pub(crate) run_limit: Option<Duration>,
}

/// A queue with its handler.
pub(crate) struct QueuePart<E: Engine> {
    pub(crate) queue: Queue<E>,
    pub(crate) claiming: Claiming,
    /// Maximum number of attempts that are claimed for.
    pub(crate) slots: usize,
    /// Maximum number of them that run at the same time.
    at_once: usize,
    /// Each attempt needs a turn and a connection for its transaction.
    in_tx: bool,
    start: Start<E>,
}

impl<E: Engine> QueuePart<E> {
    /// Creates the part. It has the `turns` of the store if the handler runs in transactions.
    pub(crate) fn new(
        queue: Queue<E>,
        claiming: Claiming,
        turns: Option<&Turns>,
        start: Start<E>,
    ) -> Self {
        // Further jobs would wait for their turn here, while another worker could run them.
        let (slots, most) = (
            claiming.slots.min(MAX_SLOTS),
            turns.map_or(usize::MAX, Turns::max_transactions),
        );
        let together = if claiming.prefetch == Some(Prefetch::Jobs(0)) {
            1
        } else {
            MIN_TX_SLOTS
        };
        Self {
            queue,
            claiming,
            slots: slots.min(most.max(together)),
            at_once: slots.min(most),
            in_tx: turns.is_some(),
            start,
        }
    }

    fn prefetch(&self, shared: &Shared<E>) -> Prefetch {
        self.claiming.prefetch.unwrap_or(shared.prefetch)
    }
}

/// The attempts of a queue.
pub(crate) struct Attempts<E: Engine> {
    pub(crate) slots: Slots<E>,
    pub(crate) done: Arc<DoneJobs<E>>,
    ahead: Ahead,
    rules: Arc<Recheck<E>>,
    claim: Arc<ClaimWatch>,
    /// A claim has returned, and its jobs are neither in the slots nor released yet.
    is_admitting: AtomicBool,
    /// Most jobs of the last claim had a group.
    has_groups: AtomicBool,
    run_limit: Option<Duration>,
}

impl<E: Engine> Attempts<E> {
    pub(crate) fn new(part: &QueuePart<E>, shared: &Shared<E>) -> Self {
        let has_one_writer =
            shared.store.engine().batching().inline && shared.store.turns().max_transactions() == 1;
        let least_time = match part.in_tx && has_one_writer {
            true => SERIAL_TIME_AHEAD,
            false => Duration::ZERO,
        };
        Self {
            slots: Slots::new(
                part.at_once,
                part.claiming.jobs_per_slot,
                &part.start,
                &shared.stop,
            ),
            done: DoneJobs::new(),
            claim: Arc::default(),
            is_admitting: AtomicBool::new(false),
            has_groups: AtomicBool::new(false),
            rules: Arc::new(Recheck::new(&part.queue)),
            ahead: Ahead::new(
                part.prefetch(shared),
                part.at_once,
                part.claiming.jobs_per_slot,
                least_time,
            ),
            run_limit: part.claiming.run_limit.or(shared.limits.attempt),
        }
    }
}

impl<E: Engine> QueuePart<E> {
    /// Claims jobs and runs their attempts until the worker stops, then lets the attempts end.
    pub(crate) async fn run(&self, shared: &Arc<Shared<E>>) -> Result<()> {
        let attempts = Attempts::new(self, shared);
        let done = &attempts.done;
        let listening = Notify::new();
        let mut work = Box::pin(async {
            let watch = Arc::clone(&attempts.claim)
                .watch(Arc::clone(shared), Arc::clone(self.queue.shared_name()));
            let _watch = shared.store.background().spawner()?.run(watch);
            // No job is claimed before its cancellation would be noticed, unless listening takes long.
            timeout(LISTEN_TIMEOUT, listening.notified()).await.ok();
            self.work(&attempts, shared).await
        });
        let mut completing = pin!(done.complete_all(shared));
        let result = tokio::select! {
            biased;
            () = shared.stop.cancelled() => Ok(()),
            result = &mut work => result,
            () = &mut completing => Ok(()),
            () = attempts.ahead.release_overdue(&attempts.slots) => Ok(()),
            () = attempts.slots.start_overdue(self.claiming.wait) => Ok(()),
            result = self.watch_cancellations(shared, &listening) => result,
        };
        if result.is_err() {
            // The other parts end as well, and the time that running attempts have begins.
            shared.stop.cancel();
        }
        done.release_hold();
        attempts.slots.release_waiting();
        let ending = async {
            attempts.slots.end(shared).await;
            done.close();
            // The database may not answer. Then the claims are released or lapse.
            tokio::time::sleep(COMPLETE_TIMEOUT).await;
        };
        let ended = async {
            tokio::select! {
                () = completing => {}
                () = ending => {}
            }
        };
        // A dropped claim would go on, and its jobs would wait for the end of their leases.
        // The jobs that it has completed would count as lost.
        let is_claiming = attempts.claim.is_running() && !shared.store.engine().batching().inline
            || done.are_taken()
            || attempts.is_admitting.load(Ordering::Relaxed);
        tokio::join!(last_claim(is_claiming.then_some(work), shared), ended);
        result
    }

    async fn work(&self, attempts: &Attempts<E>, shared: &Arc<Shared<E>>) -> Result<()> {
        let mut all_slots = self.slots;
        let slots = Arc::new(Semaphore::new(all_slots));
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        let mut lapsed = LapsedJobs::default();
        let mut wakes = self.wakes(shared);
        // Before the first claim, so that no enqueue is missed between them.
        if let Ok(listening) = timeout(LISTEN_TIMEOUT, wakes.recv()).await {
            listening?;
        }
        if self.in_tx || attempts.ahead.attempts() > 0 {
            // Otherwise the first claim could take jobs of a limited queue that cannot start.
            let policy = attempts.rules.policy(shared).await;
            attempts.ahead.set_limited(policy.is_limited());
        }
        let warn =
            |error: &str| tracing::warn!(%error, queue = self.queue.name(), "claiming jobs failed");
        while !shared.stop.is_cancelled() {
            let wanted = || {
                if attempts.ahead.is_limited() {
                    return self.at_once;
                }
                self.slots
                    .saturating_add(attempts.ahead.attempts())
                    .min(Semaphore::MAX_PERMITS)
            };
            slots.add_permits(wanted().saturating_sub(all_slots));
            all_slots = all_slots.max(wanted());
            // While enough jobs wait, a claim waits for more free slots: it costs the same for several jobs.
            let fewest = if attempts.slots.room() > 0 {
                0
            } else if attempts.ahead.is_limited() {
                1
            } else {
                1 + self.slots - self.at_once + attempts.ahead.spare()
            };
            let fewest = u32::try_from(fewest).unwrap_or(u32::MAX);
            let Ok(mut slot) = Arc::clone(&slots).acquire_many_owned(fewest).await else {
                return Ok(());
            };
            if all_slots > wanted() && fewest > 0 {
                let excess = slot.num_permits().min(all_slots - wanted());
                slot.split(excess)
                    .into_iter()
                    .for_each(OwnedSemaphorePermit::forget);
                all_slots -= excess;
                continue;
            }
            if slots.available_permits() + slot.num_permits() < all_slots {
                // Other attempts that are about to end free their slots for the same claim.
                if self.shares_commits(attempts, shared)? {
                    attempts.done.hold_for_claim();
                }
                tokio::task::yield_now().await;
            }
            let claim = self.claim(&slots, slot, &mut wakes, &mut lapsed, attempts, shared);
            let claimed = claim.await.inspect_err(|_| attempts.done.release_hold());
            shared.or_pause(claimed, &mut pauses, warn).await?;
        }
        Ok(())
    }

    /// Claims jobs for all free slots and starts their attempts. If fewer jobs were ready, waits until
    /// there may be more.
    async fn claim(
        &self,
        slots: &Arc<Semaphore>,
        mut free: OwnedSemaphorePermit,
        wakes: &mut Wakes<'_>,
        lapsed: &mut LapsedJobs,
        attempts: &Attempts<E>,
        shared: &Arc<Shared<E>>,
    ) -> Result<()> {
        let others = u32::try_from(slots.available_permits()).unwrap_or(u32::MAX);
        // Otherwise the claim only fills a batch.
        if free.num_permits() > 0
            && let Ok(others) = Arc::clone(slots).try_acquire_many_owned(others)
        {
            free.merge(others);
        }
        let mut turns = None;
        if self.in_tx && attempts.ahead.is_limited() && self.claiming.jobs_per_slot == 1 {
            // Jobs that waited for turns or connections would count against the limit, and then start all at once.
            attempts.done.release_hold();
            turns = shared.store.turns().transactions(free.num_permits()).await;
            let taken = turns.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
            drop(free.split(free.num_permits() - taken));
            caught(shared.store.ping()).await?;
        }
        let begun = Instant::now();
        let (_, got_all) = self
            .start_attempts(free, turns, Some(lapsed), attempts, shared)
            .await?;
        let since_wake = wakes.woken.take().map(|woken| woken.elapsed());
        telemetry::claimed(self.queue.name(), begun.elapsed(), since_wake);
        if shared.stop.is_cancelled() {
            return Ok(());
        }
        lapsed.wait(shared).await;
        if !got_all && self.idle(wakes, shared).await? {
            wakes.woken = Some(Instant::now());
        }
        Ok(())
    }

    /// Claims jobs for free slots, starts their attempts, and returns the number of jobs and whether that is all that the
    /// claim could take.
    /// Each job gets one of the `turns`.
    pub(crate) async fn start_attempts(
        &self,
        free: OwnedSemaphorePermit,
        mut turns: Option<OwnedSemaphorePermit>,
        lapsed: Option<&mut LapsedJobs>,
        attempts: &Attempts<E>,
        shared: &Arc<Shared<E>>,
    ) -> Result<(usize, bool)> {
        let room = attempts.slots.room();
        let jobs_for = |slots: usize| {
            slots
                .saturating_mul(self.claiming.jobs_per_slot)
                .saturating_add(room)
        };
        let wanted = jobs_for(free.num_permits());
        if wanted == 0 {
            attempts.done.release_hold();
            return Ok((0, true));
        }
        let (queue, claimed) = (self.queue.shared_name(), shared.claims.now());
        let limit = i64::try_from(wanted).unwrap_or(i64::MAX);
        let mut request = self.queue.request(&shared.worker, limit);
        request.max_bytes = attempts.ahead.max_bytes();
        let claim = pin!(self.complete_and_claim(request, attempts, shared));
        let jobs = attempts.claim.run(shared, claim).await?;
        attempts.is_admitting.store(true, Ordering::Relaxed);
        let (count, bytes) = (jobs.len(), jobs.iter().map(|job| job.payload.len()).sum());
        let got_all = count >= wanted || request.max_bytes.is_some_and(|max| max <= bytes);
        if let Some(now) = jobs.first().and_then(|job| job.claimed_at) {
            // Before the start of jobs that may have taken their places.
            shared.expiries.cancel_at(now);
        }
        let grouped = jobs.iter().filter(|job| job.group.is_some()).count();
        attempts
            .has_groups
            .store(2 * grouped > count, Ordering::Relaxed);
        let ahead = attempts.ahead.attempts();
        let is_limited = attempts.ahead.follow_policy(&jobs);
        attempts
            .ahead
            .adapt(&attempts.slots, &jobs, shared.claims.now() - claimed);
        let jobs = jobs.into_iter().map(|job| {
            let job = self.queue.named(job);
            let turn = turns.as_mut().and_then(|turns| turns.split(1));
            Claimed::new(shared, queue, job, claimed, turn, attempts)
        });
        let mut jobs: Vec<_> = jobs.collect();
        drop(turns);
        if is_limited && lapsed.is_some() {
            // Only this claim has told of the limit. The jobs ahead would count against it without running.
            let running = jobs_for(free.num_permits().saturating_sub(ahead));
            // A rate has been charged for them, and a release would not take that back.
            if running < count && !attempts.rules.policy(shared).await.has_rate() {
                let surplus = jobs.split_off(running);
                futures::future::join_all(surplus.iter().map(|job| job.release(0))).await;
            }
        }

        let may_wait = lapsed.is_some()
            && !self.claiming.wait.is_zero()
            && jobs.iter().all(|job| self.can_wait(&job.job));
        if let Some(lapsed) = lapsed {
            lapsed.admit(&mut jobs, shared).await;
        }
        if shared.stop.is_cancelled() {
            futures::future::join_all(jobs.iter().map(|job| job.release(0))).await;
            jobs.clear();
        }
        attempts.is_admitting.store(false, Ordering::Relaxed);
        attempts.slots.add(jobs, free, may_wait);
        attempts.ahead.watch();
        Ok((count, got_all))
    }

    /// Returns `false` if a job must not wait for its batch to fill: it would use up half of its time, or it may have ended a
    /// process, and others wait for their turn after it.
    fn can_wait(&self, job: &Job) -> bool {
        let left = job
            .expiry_time()
            .zip(job.claim_time())
            .map(|(expiry, now)| expiry.duration_since(now).unwrap_or_default());
        !job.has_lapsed()
            && left.is_none_or(|left| left.saturating_sub(SECOND) / 2 > self.claiming.wait)
    }

    /// Returns `true` if one commit completes jobs and claims others. With many slots this gains little, and
    /// the slots would be idle during the completion. But the end of a grouped job and the opening of the next change the
    /// same pages, which are then written once.
    fn shares_commits(&self, attempts: &Attempts<E>, shared: &Shared<E>) -> Result<bool> {
        let gains = match self.prefetch(shared) {
            Prefetch::Jobs(jobs) => self.slots.saturating_add(jobs) <= MAX_SHARED,
            Prefetch::Auto => attempts.has_groups.load(Ordering::Relaxed),
        };
        Ok(gains && shared.store.live()?.batching().inline)
    }

    /// Claims jobs. If the engine can, the same commit completes the jobs that are done.
    async fn complete_and_claim(
        &self,
        request: BoundedClaim<'_>,
        attempts: &Attempts<E>,
        shared: &Shared<E>,
    ) -> Result<Vec<Job>> {
        let claim = shared.store.claim_jobs(request);
        if !self.shares_commits(attempts, shared)? {
            return caught(claim).await;
        }
        let mut done = attempts.done.take_for_claim();
        if done.jobs.is_empty() {
            return caught(claim).await;
        }
        let ends = done::settlements(&done.jobs);
        if ends.iter().all(|end| end.output.is_none())
            && let Ok((landed, jobs)) =
                caught(shared.store.complete_and_claim(&ends, request)).await
        {
            done::end_all(&done.jobs, landed);
            done.jobs.clear();
            return Ok(jobs);
        }
        done::complete(&done.jobs, shared).await;
        done.jobs.clear();
        caught(claim).await
    }
}

/// Waits for a claim that a stop has met, which then releases its jobs.
async fn last_claim<E: Engine>(claim: Option<impl Future>, shared: &Shared<E>) {
    let Some(claim) = claim else { return };
    let (shortest, longest) = LAST_CLAIM_TIMEOUTS;
    let patience = async {
        tokio::join!(
            tokio::time::sleep(shortest),
            timeout(longest, shared.grace_is_over())
        )
    };
    tokio::select! {
        _ = claim => {}
        _ = patience => {}
    }
}
