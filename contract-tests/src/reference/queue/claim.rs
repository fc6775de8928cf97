//! Claims: each job goes to one worker until a deadline.

use std::cmp::Reverse;

use alkstore::engine::{
    BoundedClaim, ClaimRequest, EXPIRED, LAPSED_AFTER, MAX_ATTEMPTS_EXCEEDED,
    MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM, MAX_LAPSED_PER_CLAIM,
};
use alkstore::{Job, JobError, JobState};

use super::{Fault, Rules, Work, to_usize};

impl Work<'_> {
    pub(in crate::reference) fn claim(&mut self, claim: &BoundedClaim<'_>) -> Vec<Job> {
        let request = &claim.request;
        self.use_stale_queue(Fault::ClaimIsNotLocked, request.queue);
        let is_paused = self.state.paused.contains(request.queue);
        if is_paused && !self.rules.breaks(Fault::PauseIgnored) {
            return Vec::new();
        }
        self.end_lapsed(request.queue);
        self.settle_keys();
        self.follow_fan_ins(request.queue);
        let is_gated = self.is_gated(request.queue);
        if is_gated {
            self.end_expired(request, 0);
            self.settle_keys();
            self.park_retries(request.queue);
            self.open_groups(request.queue);
        }
        let limit = request.limit.min(self.allowed_claims(request.queue));
        let mut claimed = self.pick(&ClaimRequest { limit, ..*request });
        let mut bytes = 0;
        claimed.retain(|id| {
            let fits = claim.max_bytes.is_none_or(|max| bytes < max);
            bytes += self.state.jobs[id].payload.len();
            fits
        });
        let free_slots = claim.free_slots.map_or(usize::MAX, to_usize);
        let last_attempt = claimed.iter().skip(free_slots).position(|id| {
            let job = &self.state.jobs[id];
            job.attempts + 1 >= job.max_attempts
        });
        if let Some(prefetched) = last_attempt {
            claimed.truncate(free_slots + prefetched);
        }
        if !is_gated {
            self.end_expired(request, claimed.len());
        }
        for id in &claimed {
            if let Some(job) = self.state.jobs.get_mut(id) {
                self.rules.claim_job(job, request.worker);
            }
        }
        self.settle_keys();
        if self.rules.breaks(Fault::ClaimBatchReversed) {
            claimed.reverse();
        }
        let mut jobs: Vec<_> = claimed
            .iter()
            .filter_map(|id| self.state.jobs.get(id).cloned())
            .collect();
        for job in &mut jobs {
            job.errors.clear();
            job.is_unstarted = job.run_id.is_some() && !self.state.begun.contains(&job.id);
        }
        self.charge(request.queue, &mut jobs);
        jobs
    }

    /// Moves expired jobs to dead, up to the limits of a claim.
    fn end_expired(&mut self, request: &ClaimRequest<'_>, handed_out: usize) {
        let passes_by = [Fault::ClaimTakesExpired, Fault::ClaimLeavesExpired];
        if passes_by.iter().any(|fault| self.rules.breaks(*fault)) {
            return;
        }
        let few = self.expired(request.queue) <= to_usize(MAX_EXPIRED_PER_FULL_CLAIM);
        if few
            || handed_out < to_usize(request.limit)
            || self.rules.breaks(Fault::ClaimAlwaysMovesExpired)
        {
            self.move_expired(
                request.queue,
                match self.rules.fault {
                    Some(Fault::ClaimMovesOneExpired) => 1,
                    _ => to_usize(MAX_EXPIRED_PER_CLAIM),
                },
            );
        }
    }

    /// Ends lapsed claims, the most overdue first, up to the limit of a claim.
    fn end_lapsed(&mut self, queue: &str) {
        let rules = self.rules;
        let lapsed = |job: &&mut Job| {
            job.queue == queue
                && job.state == JobState::Processing
                && rules.claim_lapsed(job)
                && !rules.breaks(Fault::ReclaimNever)
        };
        let mut lapsed: Vec<_> = self.state.jobs.values_mut().filter(lapsed).collect();
        lapsed.sort_by_key(|job| (job.claim_expires_at, job.id));
        lapsed.truncate(match rules.fault {
            Some(Fault::ClaimEndsOneLapsed) => 1,
            _ => to_usize(MAX_LAPSED_PER_CLAIM),
        });
        for job in lapsed {
            if !rules.has_expired(job) {
                rules.record_error(job, JobError::LEASE_EXPIRED);
            }
            let exhausted = job.attempts >= job.max_attempts;
            match rules.fault {
                // A job that has both lapsed and expired is dead as expired.
                _ if rules.has_expired(job) => rules.move_to_dead(job, EXPIRED, &mut self.died),
                Some(Fault::ExhaustedStaysLive) if exhausted => continue,
                Some(Fault::ExhaustedHasWrongError) if exhausted => {
                    rules.move_to_dead(job, "failed", &mut self.died)
                }
                Some(Fault::ExhaustedIsClaimed) => job.state = JobState::Pending,
                _ if exhausted => rules.move_to_dead(job, MAX_ATTEMPTS_EXCEEDED, &mut self.died),
                _ => job.state = JobState::Pending,
            }
            if job.state == JobState::Pending {
                job.attempts -= i64::from(rules.breaks(Fault::ReclaimForgetsAttempt));
                if let Some(error) = &mut job.last_error
                    && !error.starts_with(LAPSED_AFTER)
                    && !rules.breaks(Fault::LapseIsNotNoted)
                {
                    error.insert_str(0, LAPSED_AFTER);
                }
                job.worker_id = None;
                job.claim_expires_at = None;
            }
        }
    }

    /// Returns the ids of the jobs to claim, in order.
    fn pick(&self, request: &ClaimRequest<'_>) -> Vec<i64> {
        let rules = self.rules;
        let claimable = |job: &&Job| {
            let state_fits = match rules.fault {
                Some(Fault::ClaimTakesClaimed) => job.state != JobState::Dead,
                Some(Fault::ClaimTakesDead) => job.state != JobState::Processing,
                _ => job.state == JobState::Pending,
            };
            (job.queue == request.queue || rules.breaks(Fault::ClaimCrossesQueues))
                && state_fits
                && rules.is_ready(job)
                && (!rules.has_expired(job) || rules.breaks(Fault::ClaimTakesExpired))
        };
        let mut jobs: Vec<_> = self.state.jobs.values().filter(claimable).collect();
        jobs.sort_by_key(|job| {
            // An opened job follows the others that are ready since the same second.
            let opened = self
                .state
                .opened
                .get(&job.id)
                .filter(|_| !rules.breaks(Fault::GroupsTakeNoTurns));
            let (ready, oldest) = opened.map_or((job.run_at, job.id), |(at, turn)| {
                (*at, i64::MAX / 2 + turn)
            });
            let high_first = Reverse(job.priority);
            match rules.fault {
                Some(Fault::ClaimIgnoresPriority) => (Reverse(0), ready, oldest),
                Some(Fault::ClaimTakesLowFirst) => (Reverse(!job.priority), ready, oldest),
                Some(Fault::ClaimIgnoresRunAt) => (high_first, 0, oldest),
                Some(Fault::ClaimTakesNewest) => (high_first, ready, -oldest),
                _ => (high_first, ready, oldest),
            }
        });
        let one_more = usize::from(rules.breaks(Fault::ClaimTakesOneMore));
        jobs.into_iter()
            .take(to_usize(request.limit) + one_more)
            .map(|job| job.id)
            .collect()
    }
}

impl Rules {
    /// Claims a job for a worker.
    fn claim_job(self, job: &mut Job, worker: &str) {
        let holds_s = match self.fault {
            Some(Fault::ClaimIgnoresVisibility) => 300,
            _ => job.visibility_timeout_s,
        };
        job.state = JobState::Processing;
        job.claims += 1;
        job.attempts += i64::from(!self.breaks(Fault::ClaimForgetsAttempt));
        job.worker_id = (!self.breaks(Fault::WorkerForgotten)).then(|| worker.into());
        job.claimed_at = (!self.breaks(Fault::ClaimedAtForgotten)).then_some(self.now);
        job.claim_expires_at = Some(self.after(holds_s));
        if self.breaks(Fault::ClaimForgetsError) {
            job.last_error = None;
        }
    }
}
