//! The state of every job that a worker has claimed from one queue.
//!
//! Claims, handlers, acks, heartbeats, cancels and shutdown all happen concurrently, and each can
//! change what should happen to a job. They all report to [`State`], which makes every decision.
//! It does no I/O and reads no clock, so `state/tests/search.rs` can try every order of events.
//!
//! ```text
//! Arrived ──> Prefetched ──> Running ──> Acking or Completing ──> removed
//!    │             │            │ └────> Committing ────────────> removed
//!    └─────────────┴────────────┴──────> Releasing ─────────────> removed
//! ```
//!
//! Each event is a method. Tasks fetch their work with the `take_*` methods, and effects that
//! can't wait for a task are queued as [`Action`]s.
//!
//! # Invariants
//!
//! - Every claimed job is removed exactly once, by [`State::remove`] or [`State::take_all`].
//!   Whoever removes a job reports how it ended.
//! - No handler starts once the job has been revoked or shutdown has begun.
//! - A job's lease is renewed in every phase, until the lease is lost or the handler has overrun
//!   both its run limit and `abort_after`.
//! - A job on its last attempt is only held if it has a slot, because a crash would kill it
//!   untried. A slot counts as free once its previous job is committing.
//! - Whenever there is work for the producer, [`State::needs_producer`] says so.

mod claims;
mod deadlines;
mod demand;
mod lease;
mod prefetch;
mod sharing;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

pub(crate) use claims::{Arrival, ClaimPlan, Next};
use claims::{Claim, Supply};
pub(crate) use deadlines::{Alarm, Expiry, STALLED_AFTER};
pub(crate) use demand::Capacity;
pub(crate) use lease::{Lease, Renewal};
pub(crate) use prefetch::{Prefetch, Window};
pub(crate) use slots::Rules;

/// Most acks sent in one statement, which keeps each commit short.
const MAX_ACKS: usize = 256;

/// Time since the queue started, by the application's Tokio clock, which a test may pause.
///
/// Batch and prefetch timers use this clock. Leases expire in real time, so they use [`Instant`].
pub(crate) type Uptime = Duration;

/// Identifies one claim of a job. After a lease expires, a worker can claim the same job again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) id: i64,
    /// How often the job has been claimed, including this claim.
    pub(crate) claims: i64,
    /// Distinguishes this claim from one with the same count that a failover has lost.
    pub(crate) stamp: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    /// Returned by a claim. The producer has yet to admit it.
    Arrived,
    /// Waiting for a slot, or for its batch to fill.
    Prefetched,
    /// Owned by a slot, which calls [`State::try_start`] before each call of the handler.
    /// Jobs that were taken together have the same `batch`: the key of the first one.
    Running { batch: Key },
    /// The handler's transaction is committing. The next claim can already count on the slot, and
    /// within [`Capacity::overlap`] the next job can start.
    Committing,
    /// The handler succeeded, and the ack is queued or in flight.
    Acking,
    /// Any other outcome is being written, such as a retry or a snooze.
    Completing,
    /// Being returned to the queue without using an attempt.
    Releasing,
}

/// Why a job may no longer start. A later variant takes precedence over an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Revoked {
    /// By a plain `cancel`, a pause or a new limit. A handler that is already running continues.
    Withdrawn,
    /// By `cancel_running` or the loss of the lease. A running handler is interrupted.
    Lost,
    /// By the job's own expiry. A running handler is interrupted, and isn't retried if it fails.
    Expired,
}

/// An effect that the caller must carry out right after the event that caused it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Action<J> {
    /// Cancel the job's token.
    Interrupt(J),
    /// Cancel the token of the current handler call, which has reached its run limit.
    TimeOut(J),
    /// Wake the background thread no later than this.
    SetAlarm(Alarm, Instant),
}

/// A job to return to the queue.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Release<J> {
    pub(crate) job: J,
    /// With no delay, the job keeps its place in the queue.
    pub(crate) delay_s: i64,
}

/// The jobs still held at the end of shutdown.
pub(crate) struct Leftovers<J> {
    pub(crate) succeeded: Vec<J>,
    pub(crate) unfinished: Vec<J>,
}

#[derive(Debug, Clone, Hash)]
struct Entry<J> {
    job: J,
    phase: Phase,
    revoked: Option<Revoked>,
    /// `None` once the lease is lost.
    lease: Option<Lease>,
    expiry: Option<Expiry>,
    /// When the database last showed that the job may start.
    checked_at: Instant,
    is_last_attempt: bool,
    may_have_run: bool,
    /// Whether the claim was counted against the queue's limit or rate.
    is_limited: bool,
}

/// The claimed jobs of one queue. `J` is a cheap handle to a job's data, which is opaque here.
#[derive(Debug, Clone, Hash)]
pub(crate) struct State<J> {
    capacity: Capacity,
    window: Window,
    /// Whether the queue has a limit or a rate, as far as we know. That turns prefetch off.
    is_limited: bool,
    is_shutting_down: bool,
    claim: Claim,
    supply: Supply,
    /// Whether a claim has returned a last attempt since the queue was last known to be empty.
    has_seen_last_attempts: bool,
    /// Some job was cancelled elsewhere, and we have yet to ask the database if it is one of ours.
    is_cancel_check_due: bool,
    /// Until this time, jobs don't share transactions.
    sharing_resumes_at: Option<Instant>,

    /// The entries are boxed because the map shifts its values on every removal.
    jobs: BTreeMap<Key, Box<Entry<J>>>,
    /// The `Arrived` jobs, in claim order.
    arrived: VecDeque<Key>,
    /// The `Prefetched` jobs of a batch that isn't full yet, with the time each was added.
    filling: VecDeque<(Key, Uptime)>,
    /// The other `Prefetched` jobs, with the time each began to wait for a slot.
    waiting: VecDeque<(Key, Uptime)>,
    /// The number of `Running` jobs in each busy slot, by batch.
    busy_slots: BTreeMap<Key, usize>,
    /// The number of `Committing` jobs.
    committing: usize,
    /// Jobs that will expire, ordered by the second on the database's clock.
    expiring: BTreeSet<(i64, Key)>,

    slot_tasks: usize,
    /// Slot tasks that are counted in `slot_tasks` but not spawned yet.
    unspawned_tasks: usize,
    acks: Vec<J>,
    releases: Vec<Release<J>>,
    is_release_in_flight: bool,
    actions: Vec<Action<J>>,
}

impl<J: Clone> State<J> {
    pub(crate) fn new(capacity: Capacity, window: Window) -> Self {
        Self {
            capacity,
            window,
            is_limited: false,
            is_shutting_down: false,
            claim: Claim::Idle,
            supply: Supply::Likely,
            has_seen_last_attempts: false,
            is_cancel_check_due: false,
            sharing_resumes_at: None,
            jobs: BTreeMap::new(),
            arrived: VecDeque::new(),
            filling: VecDeque::new(),
            waiting: VecDeque::new(),
            busy_slots: BTreeMap::new(),
            committing: 0,
            expiring: BTreeSet::new(),
            slot_tasks: 0,
            unspawned_tasks: 0,
            acks: Vec::new(),
            releases: Vec::new(),
            is_release_in_flight: false,
            actions: Vec::new(),
        }
    }

    pub(crate) fn take_actions(&mut self) -> impl Iterator<Item = Action<J>> {
        self.actions.drain(..)
    }

    /// Whether the producer's task should be woken. Waking it after every event would cost a
    /// context switch per job.
    pub(crate) fn needs_producer(&self) -> bool {
        let has_work = matches!(self.next(), Next::Claim | Next::FindOrphans)
            || self.unspawned_tasks > 0
            || self.has_queued_acks()
            || !self.releases.is_empty()
            || self.is_cancel_check_due;
        // During shutdown, the producer waits for the other tasks to finish.
        has_work || self.is_shutting_down
    }

    pub(crate) fn holds_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.jobs.keys().copied().collect()
    }

    pub(crate) fn holds(&self, key: Key) -> bool {
        self.jobs.contains_key(&key)
    }

    /// Like [`State::holds`], for a claim whose stamp is unknown.
    pub(crate) fn holds_with_any_stamp(&self, key: Key) -> bool {
        let with = |stamp| Key { stamp, ..key };
        self.jobs.range(with(0)..=with(i64::MAX)).next().is_some()
    }

    pub(crate) fn revoked(&self, key: Key) -> Option<Revoked> {
        self.jobs.get(&key)?.revoked
    }

    /// A job was cancelled. We may hold it now, or receive it from the claim that is in flight.
    pub(crate) fn cancelled(&mut self, id: i64, reason: Revoked) {
        if let Claim::InFlight(claim) = &mut self.claim {
            claim.cancelled.insert(id);
        }
        self.revoke_all_claims_of(id, reason);
    }

    /// Some process called `cancel_running`. The notification doesn't say for which job.
    pub(crate) fn cancel_notified(&mut self) {
        self.is_cancel_check_due = true;
        if let Claim::InFlight(claim) = &mut self.claim {
            claim.missed_cancel_check = true;
        }
    }

    /// Returns the jobs to look up in the database, if a notification has arrived.
    pub(crate) fn take_cancel_check(&mut self) -> Option<Vec<Key>> {
        let is_due = std::mem::take(&mut self.is_cancel_check_due);
        is_due.then(|| self.keys())
    }

    /// Prevents a job from starting.
    ///
    /// Even a cancelled job is released rather than forgotten. The release does nothing if the job
    /// is gone, and it frees the job if the cancelling transaction rolls back.
    pub(crate) fn revoke(&mut self, key: Key, reason: Revoked) {
        let Some(entry) = self.jobs.get_mut(&key) else {
            return;
        };
        entry.revoked = entry.revoked.max(Some(reason));
        match entry.phase {
            Phase::Arrived | Phase::Prefetched => self.release(key, 0),
            // The slot finds out in `try_start`, unless the handler is already running.
            Phase::Running { .. } | Phase::Committing => {
                if reason != Revoked::Withdrawn {
                    self.actions.push(Action::Interrupt(entry.job.clone()));
                }
            }
            // The write that is under way decides how the job ends.
            Phase::Acking | Phase::Completing | Phase::Releasing => {}
        }
    }

    fn revoke_all_claims_of(&mut self, id: i64, reason: Revoked) {
        let first = Key {
            id,
            claims: 0,
            stamp: 0,
        };
        let keys = self.jobs.range(first..).map(|(key, _)| *key);
        for key in Vec::from_iter(keys.take_while(|key| key.id == id)) {
            self.revoke(key, reason);
        }
    }

    /// Stops claiming and releases all jobs that have no slot. Running handlers continue.
    pub(crate) fn shut_down(&mut self) {
        self.is_shutting_down = true;
        self.release_prefetched();
        for key in std::mem::take(&mut self.arrived) {
            self.release(key, 0);
        }
    }

    /// Whether all handlers have returned, and only acks remain to be written.
    pub(crate) fn has_only_acks(&self) -> bool {
        self.slot_tasks == 0 && self.jobs.values().all(|entry| entry.phase == Phase::Acking)
    }

    pub(crate) fn has_acks(&self) -> bool {
        self.jobs.values().any(|entry| entry.phase == Phase::Acking)
    }

    /// The last step of shutdown: removes whatever hasn't finished in time.
    pub(crate) fn take_all(&mut self) -> Leftovers<J> {
        let mut succeeded = Vec::new();
        let mut unfinished = Vec::new();
        for key in self.keys() {
            if self.phase(key) == Some(Phase::Acking) {
                succeeded.extend(self.remove(key));
            } else {
                unfinished.extend(self.remove(key));
            }
        }
        Leftovers {
            succeeded,
            unfinished,
        }
    }

    pub(crate) fn has_queued_acks(&self) -> bool {
        !self.acks.is_empty()
    }

    /// Whether handlers have been fast enough to open the automatic prefetch window.
    pub(crate) fn has_quick_handlers(&self) -> bool {
        self.window.slack() > 0
    }

    pub(crate) fn take_acks(&mut self) -> Vec<J> {
        let rest = self.acks.split_off(self.acks.len().min(MAX_ACKS));
        std::mem::replace(&mut self.acks, rest)
    }

    /// Puts back acks that a claim took along but didn't commit.
    pub(crate) fn return_acks(&mut self, jobs: Vec<J>) {
        self.acks.extend(jobs);
    }

    /// Returns the jobs to release. The caller must follow up with [`State::releases_sent`].
    pub(crate) fn take_releases(&mut self) -> Option<Vec<Release<J>>> {
        if self.releases.is_empty() {
            return None;
        }
        self.is_release_in_flight = true;
        Some(std::mem::take(&mut self.releases))
    }

    /// Each release has been tried once. Claiming resumes, even if some must be retried.
    pub(crate) fn releases_sent(&mut self) {
        self.is_release_in_flight = false;
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.is_release_in_flight || !self.releases.is_empty()
    }

    /// The job's last write has finished. Returns `None` if shutdown has already taken the job.
    pub(crate) fn remove(&mut self, key: Key) -> Option<J> {
        let entry = self.jobs.remove(&key)?;
        self.leave_phase(key, entry.phase);
        if let Some(expiry) = entry.expiry {
            self.expiring.remove(&(expiry.second, key));
        }
        Some(entry.job)
    }

    fn release(&mut self, key: Key, delay_s: i64) {
        if let Some(job) = self.set_phase(key, Phase::Releasing) {
            self.releases.push(Release { job, delay_s });
        }
    }

    fn release_prefetched(&mut self) {
        let jobs = self.waiting.iter().chain(&self.filling);
        for key in Vec::from_iter(jobs.map(|(key, _)| *key)) {
            self.release(key, 0);
        }
    }

    fn phase(&self, key: Key) -> Option<Phase> {
        Some(self.jobs.get(&key)?.phase)
    }

    fn set_phase(&mut self, key: Key, phase: Phase) -> Option<J> {
        let entry = self.jobs.get_mut(&key)?;
        let previous = std::mem::replace(&mut entry.phase, phase);
        let job = entry.job.clone();
        self.leave_phase(key, previous);
        Some(job)
    }

    /// Removes a job from the collection that goes with its previous phase. The searches are
    /// short, because jobs nearly always leave near the front.
    fn leave_phase(&mut self, key: Key, phase: Phase) {
        match phase {
            Phase::Arrived => {
                if let Some(index) = self.arrived.iter().position(|other| *other == key) {
                    self.arrived.remove(index);
                }
            }
            Phase::Prefetched => {
                for list in [&mut self.waiting, &mut self.filling] {
                    if let Some(index) = list.iter().position(|(other, _)| *other == key) {
                        list.remove(index);
                        return;
                    }
                }
            }
            Phase::Running { batch } => {
                let remaining = self.busy_slots.entry(batch).or_insert(1);
                *remaining -= 1;
                if *remaining == 0 {
                    self.busy_slots.remove(&batch);
                }
            }
            Phase::Committing => self.committing -= 1,
            Phase::Acking | Phase::Completing | Phase::Releasing => {}
        }
    }
}
