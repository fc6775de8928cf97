//! Isolating a job that crashes its worker.
//!
//! A job that kills the process takes all concurrent jobs with it. Their leases expire together, so
//! they would be claimed together again and again, until all of them were dead.
//!
//! A *suspect* is a job whose previous lease expired. One expiry is normal, for example after a
//! host is lost, so at first suspects run concurrently. From its third attempt on, and on its last,
//! a suspect runs without any other suspect in the store. A read-write lock enforces that. Suspects
//! that can't get the lock are released, because a crash would cost them an attempt even if they
//! were only waiting.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::engine::Engine;
use crate::engine::log::Report;
use crate::worker::jobs::claimed::ClaimedJob;
use crate::worker::jobs::tracker::{State, Tracker};

/// By this attempt, two leases in a row may have expired.
const ISOLATE_FROM_ATTEMPT: i64 = 3;

/// How long claiming pauses for the lock, so that the suspects we released keep their place.
const MAX_CLAIM_PAUSE: Duration = Duration::from_secs(2);

/// If the lock is held for longer, suspects are released with this delay to let other jobs pass.
const RELEASE_DELAY_S: i64 = 2;

/// Time for the process's other queues to release their suspects before an isolated one starts.
const HEAD_START: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// Set when a suspect is first refused the lock, and cleared when one gets it.
    pause_until: Option<Instant>,
    /// Whether the latest claim had a suspect that was refused.
    has_refused: bool,
}

impl Suspects {
    /// Takes the lock for each suspect in a claim, and rejects those that can't have it.
    pub(super) async fn screen<E: Engine>(
        &mut self,
        tracker: &Tracker<E>,
        jobs: &[Arc<ClaimedJob>],
    ) {
        let store = &tracker.shared.store;
        let mut refused = Vec::new();
        let mut has_admitted = false;
        let mut has_isolated = false;
        for suspect in jobs.iter().filter(|job| job.job.has_lapsed()) {
            let attempts = suspect.attempts();
            let must_isolate = attempts >= ISOLATE_FROM_ATTEMPT || suspect.is_last_attempt();
            let lock = Arc::clone(&store.handler_limits().suspect_lock);
            let guard = if must_isolate {
                lock.try_write_owned().map(|guard| Box::new(guard) as _)
            } else {
                lock.try_read_owned().map(|guard| Box::new(guard) as _)
            };
            let Ok(guard) = guard else {
                refused.push(suspect.key());
                continue;
            };
            suspect.suspect_guard.set(guard).ok();
            store
                .attempt_log()
                .log(Report::LeaseExpired, &suspect.job, attempts, "");
            has_admitted = true;
            has_isolated |= must_isolate;
            self.pause_until = None;
        }

        self.has_refused = !refused.is_empty();
        if self.has_refused {
            let now = Instant::now();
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
        if self.has_refused && !is_pause_over {
            2
        } else {
            usize::MAX
        }
    }

    /// After refusing suspects, waits a bounded time for the lock to become free.
    pub(super) async fn pause_claims<E: Engine>(&self, tracker: &Tracker<E>) {
        if let Some(until) = self.pause_until.filter(|_| self.has_refused) {
            let lock = &tracker.shared.store.handler_limits().suspect_lock;
            timeout_at(until, lock.write()).await.ok();
        }
    }
}
