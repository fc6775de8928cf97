//! Cancelled, expired and dead jobs.

use alkstore::engine::{EXPIRED, MAX_PER_STEP, SweepStep};
use alkstore::{Job, JobState, MemberEnd, Swept};

use super::{Fault, Work, to_usize};
use crate::reference::saga::owes;

impl Work<'_> {
    pub(in crate::reference) fn cancel_job(&mut self, queue: &str, id: i64) -> bool {
        self.use_stale_job(Fault::CancelIsNotLocked, id);
        let rules = self.rules;
        let found = self.state.jobs.get(&id).is_some_and(|job| {
            let state_fits = match rules.fault {
                Some(Fault::CancelIgnoresClaimed) => job.state == JobState::Pending,
                Some(Fault::CancelTakesDead) => true,
                _ => job.state != JobState::Dead,
            };
            state_fits
                && (job.queue == queue || rules.breaks(Fault::CancelCrossesQueues))
                && !owes(job)
                && !self.awaits_its_turn(job)
        });
        if let Some(job) = found.then(|| self.state.jobs.remove(&id)).flatten() {
            self.cut_off(&job);
            self.member_ended(&job, MemberEnd::Cancelled);
        }
        self.settle_keys();
        self.wake_after_end(queue);
        found
    }

    pub(in crate::reference) fn expire_job(&mut self, queue: &str, id: i64) {
        let rules = self.rules;
        if let Some(job) = self.state.jobs.get_mut(&id)
            && job.queue == queue
            && job.state != JobState::Dead
            && rules.has_expired(job)
        {
            rules.move_to_dead(job, EXPIRED, &mut self.died);
            self.settle_keys();
            self.wake_after_end(queue);
        }
    }

    pub(super) fn sweep_jobs(&mut self, queue: &str) -> SweepStep {
        self.use_stale_queue(Fault::SweepIsNotLocked, queue);
        if self.rules.breaks(Fault::SweepSkipsPaused) && self.state.paused.contains(queue) {
            return SweepStep {
                swept: Swept::default(),
                more: false,
            };
        }
        let rules = self.rules;
        let limit = match rules.fault {
            Some(Fault::SweepInOneStep) => usize::MAX,
            _ => to_usize(MAX_PER_STEP),
        };
        let expired = self.move_expired(queue, limit);
        self.settle_keys();
        let purged = self.purge_dead(queue, limit - expired);
        let purged = purged + self.purge_done(queue, limit - expired - purged);
        self.wake_after_end(queue);
        let more = expired + purged >= limit && !rules.breaks(Fault::SweepStopsEarly);
        let mut swept = Swept::new(expired as u64, purged as u64);
        if rules.breaks(Fault::SweepCountsNothing) {
            swept = Swept::default();
        }
        SweepStep { swept, more }
    }

    /// Moves at most `limit` expired jobs to dead, the most overdue first.
    pub(super) fn move_expired(&mut self, queue: &str, limit: usize) -> usize {
        self.move_expired_if(queue, limit, |_| true)
    }

    pub(super) fn move_expired_if(
        &mut self,
        queue: &str,
        limit: usize,
        filter: impl Fn(&Job) -> bool,
    ) -> usize {
        let rules = self.rules;
        let past = |job: &&mut Job| {
            let state_fits = match rules.fault {
                Some(Fault::SweepIgnoresClaimed) => job.state == JobState::Pending,
                _ => job.state != JobState::Dead,
            };
            state_fits
                && filter(job)
                && rules.has_expired(job)
                && (job.queue == queue || rules.breaks(Fault::SweepCrossesQueues))
        };
        let mut expired: Vec<_> = self.state.jobs.values_mut().filter(past).collect();
        expired.sort_by_key(|job| (job.expires_at, job.id));
        expired.truncate(limit);
        let count = expired.len();
        for job in expired {
            rules.move_to_dead(
                job,
                match rules.fault {
                    Some(Fault::ExpiredHasWrongError) => "failed",
                    _ => EXPIRED,
                },
                &mut self.died,
            );
        }
        if rules.breaks(Fault::SweepDeletesExpired) {
            self.state
                .jobs
                .retain(|_, job| job.last_error.as_deref() != Some(EXPIRED));
        }
        count
    }

    /// Returns the number of expired live jobs.
    pub(super) fn expired(&self, queue: &str) -> usize {
        let past = |job: &&Job| {
            job.queue == queue && job.state != JobState::Dead && self.rules.has_expired(job)
        };
        self.state.jobs.values().filter(past).count()
    }

    /// Deletes at most `limit` dead jobs whose retention has passed, except those that owe or block something.
    fn purge_dead(&mut self, queue: &str, limit: usize) -> usize {
        let rules = self.rules;
        let past_retention = |job: &Job| {
            let kept_s = match rules.fault {
                Some(Fault::SweepNeverPurges) => None,
                Some(Fault::SweepPurgesEarly) => job.dead_letter_retention_s.map(|_| 0),
                Some(Fault::SweepPurgesWithoutRetention) => {
                    Some(job.dead_letter_retention_s.unwrap_or(0))
                }
                _ => job.dead_letter_retention_s,
            };
            let died_at = job.died_at.unwrap_or(i64::MAX);
            kept_s.is_some_and(|kept_s| died_at.saturating_add(kept_s) <= rules.now)
        };
        let holds_groups = self.policy(queue).hold_on_dead;
        let mut purged = 0;
        self.state.jobs.retain(|_, job| {
            let stays = purged >= limit
                || job.queue != queue
                || job.state != JobState::Dead
                || !past_retention(job)
                || owes(job)
                || job.compensates().is_some()
                || holds_groups && job.group.is_some();
            purged += usize::from(!stays);
            stays
        });
        purged
    }
}
