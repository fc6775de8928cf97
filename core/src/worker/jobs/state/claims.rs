//! Events of the producer: deciding to claim, receiving the reply, and admitting the jobs.

use std::collections::BTreeSet;
use std::time::Instant;

use super::demand::Demand;
use super::prefetch::Sample;
use super::{Action, Alarm, Entry, Expiry, Key, Lease, Phase, Revoked, State, Uptime};

/// A queue has at most one claim in flight.
#[derive(Debug, Clone, Hash)]
pub(super) enum Claim {
    Idle,
    InFlight(InFlight),
    /// A claim failed, but may have committed. Its jobs would be orphans: leased to this worker
    /// without its knowledge.
    Unknown,
}

#[derive(Debug, Clone, Hash)]
pub(super) struct InFlight {
    plan: ClaimPlan,
    pub(super) polled_at: Instant,
    /// A cancel can commit after the claim and still reach us before the claim's reply. These ids
    /// are applied to the reply.
    pub(super) cancelled: BTreeSet<i64>,
    /// The same race for a notification: the check that it triggered didn't cover the reply's jobs.
    pub(super) missed_cancel_check: bool,
}

/// What we know about the ready jobs in the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Supply {
    Likely,
    Empty,
    /// The last claim either emptied the queue or stopped at a last attempt. The reply doesn't say.
    Uncertain,
    /// We released a last attempt for lack of a slot. The release wakes the queue, so wakes are
    /// ignored until a slot is free; otherwise we could claim and release that job in a loop.
    LastAttempt,
}

/// What the producer should do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    Claim,
    /// Search for the jobs of a failed claim, then call [`State::orphans_searched`].
    FindOrphans,
    /// Sleep until the queue is woken or its next job is due, then call [`State::woken`].
    AwaitJobs,
    /// Wait for a slot, a release or the claim in flight, until this answer changes.
    AwaitCapacity,
    /// Wait for this answer to change, or for a wake to report with [`State::woken`].
    AwaitCapacityOrWake,
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ClaimPlan {
    pub(crate) jobs: usize,
    /// Only this many of the jobs, counted from the first, may be last attempts.
    pub(crate) jobs_with_a_slot: usize,
    pub(crate) max_bytes: Option<usize>,
    pub(crate) sent_at: Instant,
}

/// A job in a claim's reply.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Arrival<J> {
    pub(crate) key: Key,
    pub(crate) job: J,
    pub(crate) lease: Lease,
    pub(crate) expiry: Option<Expiry>,
    pub(crate) payload_bytes: usize,
    pub(crate) is_last_attempt: bool,
    /// Whether the job may have failed, snoozed or crashed a worker before.
    pub(crate) may_have_run: bool,
    pub(crate) is_limited: bool,
}

impl<J: Clone> State<J> {
    pub(crate) fn next(&self) -> Next {
        match self.claim {
            Claim::Unknown => return Next::FindOrphans,
            Claim::InFlight(_) => return Next::AwaitCapacity,
            Claim::Idle if self.is_shutting_down => return Next::Stop,
            Claim::Idle => {}
        }
        let demand = self.demand();
        let wanted = match self.supply {
            Supply::Empty => return Next::AwaitJobs,
            Supply::Likely => demand.jobs(),
            Supply::Uncertain | Supply::LastAttempt => demand.jobs_with_a_slot(),
        };
        // A claim that overtook a release would run later jobs before the released ones.
        if wanted > 0 && !self.is_releasing() {
            Next::Claim
        } else if self.supply == Supply::Uncertain {
            Next::AwaitCapacityOrWake
        } else {
            Next::AwaitCapacity
        }
    }

    fn demand(&self) -> Demand {
        let startable = self.window.startable_in_time(self.capacity.slots);
        let reserve = self.capacity.reserve.min(startable);
        let mut demand = Demand {
            slots: self.capacity.slots,
            batch_size: self.capacity.batch_size,
            prefetch: 0,
            slack: 0,
            busy_slots: self.busy_slots.len(),
            waiting_jobs: self.waiting.len(),
            filling_jobs: self.filling.len(),
        };
        // Prefetched jobs would count against a limit or rate without running.
        if !self.is_limited {
            demand.prefetch = reserve.saturating_add(self.window.batches);
            demand.slack = reserve + self.window.slack();
        }
        demand
    }

    /// Returns how many more jobs could start right now.
    pub(crate) fn room_in_slots(&self) -> usize {
        self.demand().jobs_with_a_slot()
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited
    }

    pub(crate) fn set_limited(&mut self, is_limited: bool) {
        self.is_limited = is_limited;
    }

    /// The queue may have new ready jobs.
    pub(crate) fn woken(&mut self) {
        self.supply = Supply::Likely;
    }

    /// Postpones the next claim until a slot is free, because the next job needs one.
    pub(crate) fn await_free_slot(&mut self) {
        self.supply = Supply::LastAttempt;
    }

    /// Starts a claim for up to `max_jobs`. Returns `None` if no claim is needed any more.
    pub(crate) fn begin_claim(&mut self, max_jobs: usize, now: Instant) -> Option<ClaimPlan> {
        if self.next() != Next::Claim {
            return None;
        }
        let demand = self.demand();
        let jobs_in_slots = demand.slots.saturating_mul(demand.batch_size);
        let max_bytes = self.window.max_bytes(jobs_in_slots);
        let plan = ClaimPlan {
            jobs: demand.jobs().min(max_jobs),
            jobs_with_a_slot: demand.jobs_with_a_slot(),
            max_bytes: max_bytes.filter(|_| !self.is_limited),
            sent_at: now,
        };
        self.claim = Claim::InFlight(InFlight {
            plan,
            polled_at: now,
            cancelled: BTreeSet::new(),
            missed_cancel_check: false,
        });
        self.claim_polled(now);
        Some(plan)
    }

    pub(crate) fn is_claim_in_flight(&self) -> bool {
        matches!(self.claim, Claim::InFlight(_))
    }

    /// The claim failed, and we can't tell whether it committed.
    pub(crate) fn claim_in_doubt(&mut self) {
        self.claim = Claim::Unknown;
    }

    pub(crate) fn claim_not_sent(&mut self) {
        self.claim = Claim::Idle;
    }

    pub(crate) fn orphans_searched(&mut self) {
        self.claim = Claim::Idle;
    }

    /// Takes responsibility for the claimed jobs. They can't start before [`State::admit`].
    pub(crate) fn claim_returned(&mut self, jobs: Vec<Arrival<J>>, now: Instant) {
        let Claim::InFlight(claim) = std::mem::replace(&mut self.claim, Claim::Idle) else {
            return;
        };
        self.learn_from_reply(&claim.plan, &jobs, now);
        if let Some(first) = jobs.iter().map(|job| job.lease.renew_at).min() {
            self.actions.push(Action::SetAlarm(Alarm::Heartbeat, first));
        }
        for job in jobs {
            self.insert(job, claim.plan.sent_at);
        }

        // Apply what happened while the claim was in flight.
        for id in claim.cancelled {
            self.revoke_all_claims_of(id, Revoked::Withdrawn);
        }
        self.is_cancel_check_due |= claim.missed_cancel_check;
        if self.is_shutting_down {
            self.shut_down();
        }
    }

    fn learn_from_reply(&mut self, plan: &ClaimPlan, jobs: &[Arrival<J>], now: Instant) {
        let sizes = jobs.iter().map(|job| job.payload_bytes);
        let sample = Sample {
            claim_time: now - plan.sent_at,
            largest_payload: sizes.clone().max().unwrap_or(0),
            jobs: jobs.len(),
            last_attempts: jobs.iter().filter(|job| job.is_last_attempt).count(),
        };
        let bytes: usize = sizes.sum();
        self.has_seen_last_attempts |= sample.last_attempts > 0;
        if jobs.len() >= plan.jobs || plan.max_bytes.is_some_and(|max| bytes >= max) {
            self.supply = Supply::Likely;
        } else if jobs.len() < plan.jobs_with_a_slot {
            // A slot is still free, so even a last attempt would have been claimed.
            self.supply = Supply::Empty;
            self.has_seen_last_attempts = false;
        } else if self.has_seen_last_attempts || jobs.is_empty() {
            self.supply = Supply::Uncertain;
        } else {
            // The claim may have stopped at a last attempt, but most queues have none, and claiming
            // again to find out would be wasteful. A wrong guess costs only a short delay, because
            // an idle producer asks the engine when the next job is due.
            self.supply = Supply::Empty;
        }
        if let Some(job) = jobs.first() {
            self.is_limited = job.is_limited;
            let capacity = self.capacity;
            self.window
                .resize(sample, capacity.slots, capacity.batch_size);
        }
    }

    fn insert(&mut self, arrival: Arrival<J>, claimed_at: Instant) {
        let key = arrival.key;
        if self.holds(key) {
            // A failover lost our first claim, and this one has recreated it. The copy that we
            // already hold will complete it.
            return;
        }
        // If we still hold an earlier claim of this job, its lease has expired unnoticed.
        self.revoke_all_claims_of(key.id, Revoked::Lost);
        if let Some(expiry) = arrival.expiry {
            self.expiring.insert((expiry.second, key));
            let alarm = Action::SetAlarm(Alarm::Expiry, expiry.earliest);
            self.actions.push(alarm);
        }
        let entry = Entry {
            job: arrival.job,
            phase: Phase::Arrived,
            revoked: None,
            lease: Some(arrival.lease),
            expiry: arrival.expiry,
            checked_at: claimed_at,
            is_last_attempt: arrival.is_last_attempt,
            may_have_run: arrival.may_have_run,
            is_limited: arrival.is_limited,
        };
        self.jobs.insert(key, Box::new(entry));
        self.arrived.push_back(key);
    }

    /// Returns the arrived jobs that we prefetched only because we didn't know of a new limit.
    pub(crate) fn surplus(&self) -> Vec<Key> {
        if !self.is_limited {
            return Vec::new();
        }
        let arrived = self.arrived.iter().copied();
        arrived.skip(self.room_in_slots()).collect()
    }

    /// Releases an arrived job instead of admitting it.
    pub(crate) fn reject(&mut self, key: Key, delay_s: i64) {
        if self.phase(key) == Some(Phase::Arrived) {
            self.release(key, delay_s);
        }
    }

    /// Queues the arrived jobs for the slots. A partial batch keeps filling only if it `may_wait`.
    pub(crate) fn admit(&mut self, may_wait: bool, now: Uptime) {
        let mut admitted = std::mem::take(&mut self.arrived);

        // The claim normally stops before a last attempt that has no slot. But an engine may
        // ignore that bound, and a partial batch may have taken the slot during the claim. The
        // jobs after the last attempt are released too, to keep the order.
        let room = self.room_in_slots();
        let mut without_slot = admitted.iter().skip(room);
        if let Some(offset) = without_slot.position(|key| self.jobs[key].is_last_attempt) {
            for key in admitted.split_off(room + offset) {
                self.release(key, 0);
            }
            self.await_free_slot();
        }

        for key in admitted {
            self.set_phase(key, Phase::Prefetched);
            self.filling.push_back((key, now));
            if self.filling.len() == self.capacity.batch_size {
                self.close_batch(now);
            }
        }
        if !may_wait {
            self.close_batch(now);
        }
    }
}
