//! Which jobs share a transaction under `per_commit`.
//!
//! Jobs aren't assigned to a transaction in advance. A slot whose handler has succeeded takes one
//! more prefetched job, so a slow handler never keeps unstarted jobs from the other slots.

use std::time::{Duration, Instant};

use super::{Key, Phase, State};

/// A job that expires this soon runs alone, because a rollback could leave no time to rerun it.
const MIN_TIME_TO_EXPIRY: Duration = Duration::from_secs(60);

/// How long jobs run alone after a shared transaction has stalled for half a second. Handlers that
/// keep deadlocking then lose about a twentieth of their time instead of nearly all of it.
const PAUSE_AFTER_STALL: Duration = Duration::from_secs(10);

impl<J: Clone> State<J> {
    /// Whether a job may begin or join a shared transaction.
    pub(crate) fn may_share(&self, key: Key, now: Instant) -> bool {
        let Some(entry) = self.jobs.get(&key) else {
            return false;
        };
        let expires_soon = entry
            .expiry
            .is_some_and(|expiry| expiry.earliest < now + MIN_TIME_TO_EXPIRY);
        !entry.may_have_run
            && !entry.is_last_attempt
            && !entry.is_limited
            && !expires_soon
            && self.sharing_resumes_at.is_none_or(|at| at <= now)
    }

    /// Returns the job that [`State::take_to_share`] would consider.
    pub(crate) fn next_to_share(&self) -> Option<&J> {
        let (next, _) = self.waiting.front()?;
        Some(&self.jobs.get(next)?.job)
    }

    /// Moves the next prefetched job into the slot that is running `first`. On `None`, the slot
    /// must commit.
    pub(crate) fn take_to_share(&mut self, first: Key, now: Instant) -> Option<J> {
        let Phase::Running { batch } = self.phase(first)? else {
            return None;
        };
        let &(next, _) = self.waiting.front()?;
        let free_slots = self.slot_tasks - self.busy_slots.len();
        let is_left_for_free_slot = self.waiting.len() <= free_slots;
        // Rechecking a stale job may need the connection that the transaction holds.
        if is_left_for_free_slot || self.is_stale(next, now) || !self.may_share(next, now) {
            return None;
        }
        *self.busy_slots.get_mut(&batch)? += 1;
        self.set_phase(next, Phase::Running { batch })
    }

    /// A slot has finished this many jobs from [`State::take_to_share`]. They are counted without a
    /// duration, because the slot reports the whole transaction's time to [`State::take_batch`].
    pub(crate) fn shared_jobs_finished(&mut self, jobs: usize) {
        for _ in 0..jobs {
            self.window.record_call(Duration::ZERO);
        }
    }

    /// A handler or a wrapper has held up a shared transaction.
    pub(crate) fn sharing_stalled(&mut self, now: Instant) {
        self.sharing_resumes_at = Some(now + PAUSE_AFTER_STALL);
    }
}
