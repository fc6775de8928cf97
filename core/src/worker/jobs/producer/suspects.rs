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

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::engine::Engine;
use crate::engine::log::Report;
use crate::store::suspect_lock::{Admission, Suspect, TIME_SLICE};
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::{State, Tracker};

/// By this attempt, two leases in a row may have expired.
const ISOLATE_FROM_ATTEMPT: i64 = 3;

/// How long claiming pauses for the lock, so that the suspects we released keep their place. By
/// then, the lock's holder has used up its time slice.
const MAX_CLAIM_PAUSE: Duration = TIME_SLICE;

/// How long claiming pauses for a preempted job to stop. This covers the default `abort_after`.
const PREEMPTION_PAUSE: Duration = Duration::from_secs(6);

/// If the lock is held for longer, suspects are released with this delay to let other jobs pass.
const RELEASE_DELAY_S: i64 = 2;

/// A queue that is still refused this long after its pause gets the next turn. The lock then stands
/// idle until the queue's next claim, so this must not happen too often.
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
        tracker: &Arc<Tracker<E>>,
        jobs: &[Arc<ClaimedJob>],
    ) {
        let store = &tracker.shared.store;
        let lock = &store.handler_limits().suspect_lock;
        let mut refused = Vec::new();
        let mut has_admitted = false;
        let mut has_isolated = false;
        let mut has_preempted = false;
        self.first_refused = None;
        let starved_since = self
            .pause_until
            .filter(|end| end.elapsed() >= STARVED_AFTER);
        let suspects = jobs.iter().enumerate();
        for (position, job) in suspects.filter(|(_, job)| job.job.has_lapsed()) {
            let attempts = job.attempts();
            let suspect = Suspect {
                id: job.job.id,
                is_last_attempt: job.is_last_attempt(),
                prefers_isolation: attempts >= ISOLATE_FROM_ATTEMPT,
                has_slot: position - refused.len() < tracker.read(State::room_in_slots),
                starved_since,
            };
            match lock.try_acquire(suspect, Instant::now(), preempt(tracker, job)) {
                Admission::Admitted(guard) => {
                    job.suspect_guard.set(guard).ok();
                    let log = store.attempt_log();
                    log.log(Report::LeaseExpired, &job.job, attempts, "");
                    has_admitted = true;
                    has_isolated |= suspect.is_last_attempt || suspect.prefers_isolation;
                    self.pause_until = None;
                }
                refusal => {
                    has_preempted |= matches!(refusal, Admission::Preempting);
                    self.first_refused.get_or_insert(suspect);
                    refused.push(job.key());
                }
            }
        }

        if !refused.is_empty() {
            let now = Instant::now();
            if has_preempted {
                self.pause_until = Some(now + PREEMPTION_PAUSE);
            }
            let until = *self.pause_until.get_or_insert(now + MAX_CLAIM_PAUSE);
            let delay_s = if now < until { 0 } else { RELEASE_DELAY_S };
            tracker.update(|state| refused.iter().for_each(|key| state.reject(*key, delay_s)));
            // The releases must commit before an admitted suspect can crash the process.
            if has_admitted {
                let are_released = |state: &State| refused.iter().all(|key| !state.holds(*key));
                tracker.wait_until(are_released).await;
            }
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
        if let Some((until, suspect)) = self.pause_until.zip(self.first_refused) {
            let lock = &tracker.shared.store.handler_limits().suspect_lock;
            timeout_at(until, lock.available_for(suspect)).await.ok();
        }
    }
}

/// Returns the lock's callback for `job`. Its references are weak, because the job owns the guard.
fn preempt<E: Engine>(
    tracker: &Arc<Tracker<E>>,
    job: &Arc<ClaimedJob>,
) -> impl FnOnce() + Send + use<E> {
    let (tracker, job) = (Arc::downgrade(tracker), Arc::downgrade(job));
    move || {
        if let Some((tracker, job)) = tracker.upgrade().zip(job.upgrade()) {
            tracing::info!(
                queue = tracker.queue.name(),
                job = job.job.id,
                "interrupting a job so that another can recover from a crash"
            );
            tracker.preempt(&job);
        }
    }
}
