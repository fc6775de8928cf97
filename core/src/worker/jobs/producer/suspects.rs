//! Isolating a job that crashes its worker.
//!
//! A job that kills the process takes all concurrent jobs with it. Their leases expire together, so
//! they would be claimed together again and again, until all of them were dead.
//!
//! A *suspect* is a job whose previous lease expired. One expiry is normal, for example after a
//! host is lost, so at first suspects run concurrently. From its third attempt on, and on its last,
//! a suspect starts without any other suspect in the store. [`crate::store::suspect_lock`] enforces
//! that, and keeps a long suspect from delaying the others. Suspects that can't get the lock are
//! released, because a crash would cost them an attempt even if they were only waiting.
//!
//! After [`LAPSES_BEFORE_BACKOFF`] lapses in a row, a job waits for its backoff, like one that has failed.
//! We can't fail it instead: nothing records which of the running jobs crashed the process.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::engine::log::Report;
use crate::engine::{ClaimProof, Engine, Job, JobError, Scope};
use crate::error::Result;
use crate::options::backoff;
use crate::store::Store;
use crate::store::suspect_lock::{Suspect, SuspectGuard, TIME_SLICE};
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::Tracker;

/// By this attempt, two leases in a row may have expired.
const ISOLATE_FROM_ATTEMPT: i64 = 3;

/// Fewer lapses than this can be bad luck, so the job runs again at once.
const LAPSES_BEFORE_BACKOFF: usize = 3;

/// How long claiming pauses for the lock, so that the suspects we released keep their place. By
/// then, the lock's holder has used up its time slice.
const MAX_CLAIM_PAUSE: Duration = TIME_SLICE;

/// Limits how long one suspect's queries can delay the other jobs of a claim.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How many refused jobs of a claim may ask for refunds, which takes a few queries each. One isn't enough,
/// because the first may have used its refund already.
const MAX_REFUND_REQUESTS: usize = 8;

/// If the lock is held for longer, suspects are released with this delay to let other jobs pass.
const RELEASE_DELAY_S: i64 = 2;

/// A queue that is still refused this long after its pause may reserve the lock. A reserved lock
/// stays unused until the queue's next claim, so reservations must be rare.
const STARVED_AFTER: Duration = Duration::from_secs(2);

/// Time for the process's other queues to release their suspects before an isolated one starts.
const HEAD_START: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// Set when a suspect is first refused the lock, and cleared when one gets it.
    pause_until: Option<Instant>,
    /// The first suspect of the latest claim that was refused.
    first_refused: Option<Suspect>,
}

impl Suspects {
    /// Takes the lock for each suspect in a claim, and rejects those that can't have it.
    pub(super) async fn screen<E: Engine>(
        &mut self,
        tracker: &Tracker<E>,
        jobs: &[Arc<ClaimedJob>],
    ) {
        let store = &tracker.shared.store;
        let lock = &store.handler_limits().suspect_lock;
        let (mut refused, mut delayed) = (Vec::new(), Vec::new());
        let mut has_admitted = false;
        let mut has_isolated = false;
        self.first_refused = None;
        let starved_since = self
            .pause_until
            .filter(|end| end.elapsed() >= STARVED_AFTER);
        for job in jobs.iter().filter(|job| job.job.has_lapsed()) {
            let attempts = job.attempts();
            if let Some(delay_s) = crash_backoff(store, job).await {
                let cause = format!("its lease keeps expiring, so it waits for {delay_s} s");
                (store.attempt_log()).log(Report::KeepsLapsing, &job.job, attempts - 1, &cause);
                tracker.update(|state| state.reject(job.key(), delay_s));
                delayed.push(job.key());
                continue;
            }
            let suspect = Suspect {
                queue: Arc::clone(&job.reports.queue),
                id: job.job.id,
                proof: ClaimProof::of(&job.job),
                has_spare_attempt: !job.is_last_attempt(),
                is_refunded: Arc::default(),
                prefers_isolation: attempts >= ISOLATE_FROM_ATTEMPT || job.is_last_attempt(),
                starved_since,
            };
            let mut guard = lock.try_acquire(&suspect, Instant::now());
            if guard.is_none() && refused.len() < MAX_REFUND_REQUESTS {
                let joining = catch_engine_panic(join_long_suspects(store, &suspect));
                // After an error, the job waits and tries again.
                guard = timeout(QUERY_TIMEOUT, joining)
                    .await
                    .ok()
                    .and_then(|joined| joined.ok()?);
            }
            let Some(guard) = guard else {
                self.first_refused.get_or_insert(suspect);
                refused.push(job.key());
                continue;
            };
            job.suspect_guard.set(guard).ok();
            store
                .attempt_log()
                .log(Report::LeaseExpired, &job.job, attempts, "");
            has_admitted = true;
            has_isolated |= suspect.prefers_isolation;
            self.pause_until = None;
        }

        if !refused.is_empty() {
            let now = Instant::now();
            let until = *self.pause_until.get_or_insert(now + MAX_CLAIM_PAUSE);
            let delay_s = if now < until { 0 } else { RELEASE_DELAY_S };
            tracker.update(|state| refused.iter().for_each(|key| state.reject(*key, delay_s)));
        }
        // The releases must commit before an admitted suspect can crash the process.
        if has_admitted {
            let released = || refused.iter().chain(&delayed);
            (tracker.wait_until(|state| released().all(|key| !state.holds(*key)))).await;
        }
        if has_isolated {
            sleep(HEAD_START).await;
        }
    }

    /// Limits claims while suspects take turns. A full claim would fetch and release all remaining
    /// suspects for each one that runs. Two jobs are enough to see whether another suspect is next.
    pub(super) fn max_claim(&self) -> usize {
        let is_pause_over = self.pause_until.is_some_and(|at| at <= Instant::now());
        if self.first_refused.is_some() && !is_pause_over {
            2
        } else {
            usize::MAX
        }
    }

    /// After refusing suspects, waits a bounded time for the lock to become free.
    pub(super) async fn pause_claims<E: Engine>(&self, tracker: &Tracker<E>) {
        if let Some((until, suspect)) = self.pause_until.zip(self.first_refused.as_ref()) {
            let lock = &tracker.shared.store.handler_limits().suspect_lock;
            timeout_at(until, lock.available_for(suspect)).await.ok();
        }
    }
}

/// Returns the seconds that a job must wait, if it keeps lapsing and hasn't waited since the last time.
async fn crash_backoff<E: Engine>(store: &Store<E>, claimed: &ClaimedJob) -> Option<i64> {
    let job = &claimed.job;
    // A completed step and a requeue both start this count over.
    let failures = claimed.attempts() - 1;
    if usize::try_from(failures).is_ok_and(|failures| failures < LAPSES_BEFORE_BACKOFF) {
        return None;
    }
    let find = async {
        let engine = store.engine_if_open()?;
        (engine.find_job(Scope::AutoCommit, &claimed.reports.queue, job.id)).await
    };
    // Without its history, the job runs.
    let stored = timeout(QUERY_TIMEOUT, catch_engine_panic(find)).await;
    let errors = stored.ok()?.ok()??.errors;
    let latest = errors.last_chunk::<LAPSES_BEFORE_BACKOFF>()?;
    let keeps_lapsing = (latest.iter()).all(|error| error.message == JobError::LEASE_EXPIRED);
    let has_waited = latest.iter().all(|error| error.at < job.run_at);
    let delay_s = backoff::delay(job.backoff_base_s, job.backoff_max_s, failures);
    (keeps_lapsing && !has_waited && delay_s > 0).then_some(delay_s)
}

/// Lets `suspect` run alongside long suspects, if all of them can be given an attempt to spare.
async fn join_long_suspects<E: Engine>(
    store: &Store<E>,
    suspect: &Suspect,
) -> Result<Option<SuspectGuard>> {
    let engine = store.engine_if_open()?;
    let lock = &store.handler_limits().suspect_lock;
    let lacking = lock.lacking_attempts(suspect, Instant::now());
    let mut needs_refund = Vec::new();
    for job in &lacking {
        match engine
            .find_job(Scope::AutoCommit, &job.queue, job.id)
            .await?
        {
            // A completed workflow step has restored its attempts.
            Some(stored) if stored.attempts < stored.max_attempts => needs_refund.push(false),
            Some(stored) if !has_used_a_refund(&stored) => needs_refund.push(true),
            _ => return Ok(None),
        }
    }
    for (job, needs_refund) in std::iter::zip(&lacking, needs_refund) {
        let claim = job.proof.claim_id(&job.queue, job.id);
        if needs_refund && !engine.refund_attempt(&claim).await? {
            return Ok(None);
        }
        job.is_refunded.fetch_or(needs_refund, Ordering::Release);
        lock.note_spare_attempt(job);
    }
    let has_spare_attempt = suspect.has_spare_attempt || !lacking.is_empty();
    let suspect = Suspect {
        has_spare_attempt,
        ..suspect.clone()
    };
    Ok(lock.try_acquire(&suspect, Instant::now()))
}

/// Returns whether the job has already survived a crash thanks to a refund, which shows as a repeated
/// attempt number in its history. It gets no second one, so that a job that keeps crashing still dies.
fn has_used_a_refund(job: &Job) -> bool {
    matches!(&job.errors[..], [.., before, last]
        if before.message == JobError::LEASE_EXPIRED && last.attempt <= before.attempt)
}
