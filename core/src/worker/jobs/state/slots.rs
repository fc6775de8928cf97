//! Events between admission and the end of the handler: batching, starting and finishing.

use std::time::{Duration, Instant};

use super::{Key, Phase, Revoked, State, Uptime};

/// How long a claim or a recheck is trusted. This bounds how late a job can start after another
/// process has cancelled it or paused its queue. Quick jobs start sooner and need no recheck.
const FRESH_FOR: Duration = Duration::from_millis(500);

/// The settings of a queue that can stop a claimed job from starting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) is_paused: bool,
    pub(crate) is_limited: bool,
}

impl<J: Clone> State<J> {
    /// Returns the jobs of the partial batch, and when it will start at the latest.
    pub(crate) fn filling_batch(&self) -> Option<(Vec<J>, Uptime)> {
        let jobs = self.filling.iter().map(|(key, _)| &self.jobs[key].job);
        Some((jobs.cloned().collect(), self.batch_deadline()?))
    }

    /// Lets the partial batch start as soon as a slot is free.
    pub(crate) fn close_batch(&mut self, now: Uptime) {
        if self.filling.is_empty() {
            return;
        }
        let jobs = self.filling.drain(..).map(|(key, _)| (key, now));
        self.waiting.extend(jobs);
        self.add_slot_task();
    }

    /// Asks for another task if a job is waiting and a slot is free.
    fn add_slot_task(&mut self) {
        let without_slot = self.committing.min(self.capacity.overlap);
        let tasks_with_slot = self.slot_tasks.saturating_sub(without_slot);
        if !self.waiting.is_empty() && tasks_with_slot < self.capacity.slots {
            self.slot_tasks += 1;
            self.unspawned_tasks += 1;
        }
    }

    /// Returns when [`State::timer_fired`] must be called.
    pub(crate) fn next_timer(&self) -> Option<Uptime> {
        let deadlines = [self.batch_deadline(), self.prefetch_deadline()];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn timer_fired(&mut self, now: Uptime) {
        if self.prefetch_deadline().is_some_and(|at| at <= now) {
            // The handlers have slowed down, so let other workers have the jobs.
            self.window.reset();
            self.release_prefetched();
        }
        if self.batch_deadline().is_some_and(|at| at <= now) {
            self.close_batch(now);
        }
    }

    fn batch_deadline(&self) -> Option<Uptime> {
        let (_, since) = self.filling.front()?;
        Some(*since + self.capacity.batch_wait)
    }

    fn prefetch_deadline(&self) -> Option<Uptime> {
        // A release wouldn't refund the job's share of a rate.
        let (_, since) = self.waiting.front().filter(|_| !self.is_limited)?;
        Some(*since + self.window.hold_time()?)
    }

    /// Returns the number of slot tasks to spawn. Each calls [`State::take_batch`] in a loop.
    pub(crate) fn take_unspawned_tasks(&mut self) -> usize {
        std::mem::take(&mut self.unspawned_tasks)
    }

    /// Gives a slot task its next jobs, and records how long its previous ones took.
    /// On `None`, the task must exit.
    pub(crate) fn take_batch(&mut self, previous: Option<Duration>) -> Option<Vec<J>> {
        if let Some(time) = previous {
            self.window.record_call(time);
        }
        // Another task may have taken over the slot during this one's commit.
        let has_slot = self.busy_slots.len() < self.capacity.slots;
        let Some(&(first, _)) = self.waiting.front().filter(|_| has_slot) else {
            self.slot_tasks -= 1;
            return None;
        };
        let size = self.capacity.batch_size.min(self.waiting.len());
        self.busy_slots.insert(first, size);
        let mut batch = Vec::with_capacity(size);
        for _ in 0..size {
            let (key, _) = self.waiting[0];
            batch.extend(self.set_phase(key, Phase::Running { batch: first }));
        }
        Some(batch)
    }

    /// Whether the job has waited so long that the slot must recheck it before starting it.
    pub(crate) fn is_stale(&self, key: Key, now: Instant) -> bool {
        let entry = self.jobs.get(&key);
        entry.is_some_and(|entry| now - entry.checked_at >= FRESH_FOR)
    }

    /// Applies what the database showed at `read_at` about a job. A running handler is unaffected.
    pub(crate) fn rechecked(&mut self, key: Key, is_live: bool, rules: Rules, read_at: Instant) {
        let Some(entry) = self.jobs.get_mut(&key) else {
            return;
        };
        entry.checked_at = read_at;
        let bypasses_limit = rules.is_limited && !entry.is_limited;
        if !is_live || rules.is_paused || bypasses_limit {
            self.revoke(key, Revoked::Withdrawn);
        }
    }

    /// The gate before the handler. On `false`, the job is released and no longer the slot's.
    ///
    /// A slot calls this again after each wait, such as for a permit or a connection.
    pub(crate) fn try_start(&mut self, key: Key) -> bool {
        if !self.is_in_slot(key) {
            return false;
        }
        let may_start = self.revoked(key).is_none() && !self.is_shutting_down;
        if !may_start {
            self.release(key, 0);
        }
        may_start
    }

    /// The handler succeeded, and its transaction is about to commit together with the ack.
    pub(crate) fn committing(&mut self, key: Key) {
        if self.set_phase(key, Phase::Committing).is_some() {
            self.committing += 1;
            if self.capacity.overlap > 0 {
                self.add_slot_task();
            }
        }
    }

    /// The handler succeeded outside a transaction. Queues the ack.
    pub(crate) fn succeeded(&mut self, key: Key) {
        if self.is_in_slot(key) {
            let job = self.set_phase(key, Phase::Acking);
            self.acks.extend(job);
        }
    }

    /// The attempt ended in any other way. Returns the job if the caller must write that outcome,
    /// or `None` if the job has already been committed or released.
    pub(crate) fn finished(&mut self, key: Key) -> Option<J> {
        if !self.is_in_slot(key) {
            return None;
        }
        self.set_phase(key, Phase::Completing)
    }

    fn is_in_slot(&self, key: Key) -> bool {
        matches!(
            self.phase(key),
            Some(Phase::Running { .. } | Phase::Committing)
        )
    }
}
