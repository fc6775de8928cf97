//! Operations of a claim on its job.

use alkstore::engine::{ClaimId, Outcome, Settlement, Topic};
use alkstore::{Job, JobState};

use super::{Fault, Rules, Work};

impl Work<'_> {
    pub(in crate::reference) fn settle_claims(&mut self, ends: &[Settlement<'_>]) -> Vec<bool> {
        let refused = |end: &Settlement<'_>| {
            let job = self.state.jobs.get(&end.claim.id);
            !job.is_some_and(|job| self.rules.holds(job, &end.claim))
        };
        if self.rules.breaks(Fault::AckBatchAllOrNothing) && ends.iter().any(refused) {
            return vec![false; ends.len()];
        }
        let ended = ends.iter().map(|end| self.finish_claim(end)).collect();
        self.settle_keys();
        ended
    }

    fn finish_claim(&mut self, end: &Settlement<'_>) -> bool {
        match end.outcome {
            Outcome::Done => self.use_stale_job(Fault::AckIsNotLocked, end.claim.id),
            Outcome::Dead { .. } => self.use_stale_job(Fault::FailIsNotLocked, end.claim.id),
            _ => {}
        }
        let rules = self.rules;
        let Some(job) = self.state.jobs.get_mut(&end.claim.id) else {
            return false;
        };
        if !rules.holds(job, &end.claim) {
            return false;
        }
        if let Outcome::Retry { error, .. } | Outcome::Dead { error } = end.outcome {
            rules.record_error(job, error);
        }
        match end.outcome {
            Outcome::Done => match rules.fault {
                Some(Fault::AckKeepsJob) => {}
                Some(Fault::AckMovesToDead) => rules.move_to_dead(job, "done", &mut self.died),
                _ => self.ack(end.claim.id, end.output),
            },
            Outcome::Retry { delay, error } => {
                rules.release_job(job, delay, error);
                if !rules.breaks(Fault::RetryWakesNobody) {
                    self.wakes.add(Topic::queue(end.claim.queue));
                }
            }
            Outcome::Release { delay } => {
                rules.give_back(job, delay);
                if !rules.breaks(Fault::ReleaseWakesNobody) {
                    self.wakes.add(Topic::queue(end.claim.queue));
                }
            }
            Outcome::Dead { error } => {
                rules.move_to_dead(job, error, &mut self.died);
                if rules.breaks(Fault::FailDropsError) {
                    job.last_error = None;
                }
            }
        }
        if let Outcome::Retry { delay: 1.., .. } | Outcome::Release { delay: 1.. } = end.outcome {
            self.apply_retry_policy(&end.claim);
        }
        self.wake_after_end(end.claim.queue);
        true
    }

    pub(super) fn refund_attempt(&mut self, claim: &ClaimId<'_>) -> bool {
        let rules = self.rules;
        let job = self.state.jobs.get_mut(&claim.id);
        let job = job.filter(|job| rules.holds(job, claim));
        job.map(|job| job.attempts -= 1).is_some()
    }

    pub(super) fn extend_claim(&mut self, claim: &ClaimId<'_>, extend: i64) -> bool {
        self.use_stale_job(Fault::HeartbeatIsNotLocked, claim.id);
        let mut rules = self.rules;
        rules.fault = match rules.fault {
            Some(Fault::HeartbeatRenewsLapsed) => Some(Fault::LapsedHandleActs),
            Some(Fault::HeartbeatOfStaleHandle) => Some(Fault::StaleHandleActs),
            fault => fault,
        };
        let Some(job) = self.state.jobs.get_mut(&claim.id) else {
            return false;
        };
        if !rules.holds(job, claim) {
            return false;
        }
        let added = job
            .claim_expires_at
            .map(|deadline| deadline.saturating_add(extend));
        match rules.fault {
            Some(Fault::HeartbeatIgnored) => {}
            Some(Fault::HeartbeatAdds) => job.claim_expires_at = added,
            _ => job.claim_expires_at = Some(rules.after(extend)),
        }
        true
    }
}

impl Rules {
    /// Makes a claimed job pending again, as if the claim had not been made.
    pub(in crate::reference) fn give_back(self, job: &mut Job, delay: i64) {
        job.state = JobState::Pending;
        job.attempts -= i64::from(!self.breaks(Fault::ReleaseUsesAttempt));
        job.worker_id = None;
        job.claim_expires_at = None;
        if self.breaks(Fault::ReleaseForgetsError) {
            job.last_error = None;
        }
        if delay > 0 && !self.breaks(Fault::SnoozeIgnoresDelay) {
            job.run_at = self.after(delay);
            // It was not ready at its enqueue, if that was by a clock ahead.
            job.created_at = job.created_at.min(self.now);
        }
    }

    /// Makes a claimed job pending again.
    fn release_job(self, job: &mut Job, delay: i64, error: &str) {
        job.state = JobState::Pending;
        job.run_at = match self.fault {
            Some(Fault::RetryIgnoresDelay) => self.now,
            Some(Fault::RetryAddsToRunAt) => job.run_at.saturating_add(delay),
            _ => self.after(delay),
        };
        job.attempts -= i64::from(self.breaks(Fault::RetryRefundsAttempt));
        if !self.breaks(Fault::RetryKeepsWorker) {
            job.worker_id = None;
        }
        if !self.breaks(Fault::RetryKeepsDeadline) {
            job.claim_expires_at = None;
        }
        job.last_error = (!self.breaks(Fault::RetryDropsError)).then(|| error.into());
    }
}
