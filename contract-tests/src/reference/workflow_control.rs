//! Finding, cancelling and continuing workflows.

use alkstore::engine::{CancelTarget, ClaimId, RequeuedJob, RunAddress, RunEnd, RunIds, Topic};
use alkstore::{CancelOutcome, Headers, Job, JobState, MemberEnd, Signal, Step, StepKind};

use super::Fault;
use super::database::Work;

/// The signal number of a cancellation request. Repeated requests share it.
const REQUEST: i64 = -1;

impl Work<'_> {
    pub(super) fn locate_run(&self, queue: &str, address: RunAddress<'_>) -> Option<RunIds> {
        let jobs = self.state.jobs.values().filter(|job| job.queue == queue);
        let job = match address {
            RunAddress::Id(id) => jobs
                .chain(
                    self.state
                        .done
                        .values()
                        .filter(|job| self.is_kept(queue, job)),
                )
                .find(|job| job.id == id || job.run_id == Some(id)),
            RunAddress::Key(key) => jobs
                .filter(|job| job.unique_key.as_deref() == Some(key))
                .max_by_key(|job| (job.state != JobState::Dead, job.id))
                .filter(|job| {
                    let is_later = |kept: &Job| kept.state == JobState::Done && kept.id > job.id;
                    job.state != JobState::Dead || !self.kept_with_key(queue, key).any(is_later)
                }),
        }?;
        Some(RunIds {
            run_id: job.run_id.unwrap_or(job.id),
            job: job.id,
        })
    }

    pub(super) fn record_requeue(&mut self, requeued: &RequeuedJob<'_>) {
        let job = self.state.jobs.get_mut(&requeued.job).expect("it is new");
        job.errors = requeued.errors.to_vec();
        if !requeued.is_plain {
            return;
        }
        self.requeue_run(requeued.run_id, requeued.job);
        if !self.rules.breaks(Fault::PlainRequeueBeginsRun) {
            self.state.begun.remove(&requeued.job);
        }
    }

    /// Returns a job as an export or `take_dead` reports it.
    pub(super) fn exported(&self, job: &Job) -> Job {
        let mut job = job.clone();
        job.is_plain_requeue = job.run_id.is_some() && !self.state.begun.contains(&job.id);
        job
    }

    pub(super) fn request_cancel(&mut self, target: CancelTarget<'_>) -> CancelOutcome {
        match target {
            CancelTarget::Run { queue, id } => self
                .locate_run(queue, RunAddress::Id(id))
                .map_or(CancelOutcome::NotFound, |ids| {
                    self.request_cancel_of(ids.job)
                }),
            CancelTarget::Members { fan_in, .. } => {
                if !self.rules.breaks(Fault::CancellationSkipsChildren) {
                    for member in self.live_members(fan_in) {
                        self.request_cancel_of(member);
                    }
                }
                CancelOutcome::Requested
            }
        }
    }

    fn request_cancel_of(&mut self, id: i64) -> CancelOutcome {
        let Some(job) = self.state.jobs.get(&id) else {
            return CancelOutcome::NotFound;
        };
        let run_id = job.run_id.unwrap_or(id);
        self.wakes.add(Topic::queue(&job.queue));
        let outcome = if job.state == JobState::Dead || self.rules.has_expired(job) {
            CancelOutcome::Dead
        } else if job.state == JobState::Processing
            || self.state.begun.contains(&id)
            || self.has_signals(run_id)
            || self.awaits_its_turn(job)
        {
            CancelOutcome::Requested
        } else {
            self.end_as_cancelled(id);
            return CancelOutcome::Cancelled;
        };
        let mut request = Signal::default();
        request.run_id = run_id;
        request.number = REQUEST;
        request.queue.clone_from(&job.queue);
        request.name = "cancel".into();
        request.value = b"null".to_vec();
        request.sent_at = self.rules.now;
        self.state
            .signals
            .entry((run_id, REQUEST))
            .or_insert(request);
        self.protect_signals(id, run_id);
        let must_roll_back = self.must_roll_back(&self.state.jobs[&id]);
        let job = self.state.jobs.get_mut(&id).expect("it was found");
        job.run_id = Some(run_id);
        if must_roll_back && matches!(job.state, JobState::Pending | JobState::Waiting) {
            job.run_at = job.run_at.min(self.rules.now);
        }
        outcome
    }

    /// Treats a job that has both a request and signals as begun. Otherwise a new job with the same
    /// key could replace it, and take the signals that its clean-up must see.
    pub(super) fn protect_signals(&mut self, id: i64, run_id: i64) {
        if self.has_request(run_id) && self.has_signals(run_id) {
            self.state.begun.insert(id);
        }
    }

    fn has_signals(&self, run_id: i64) -> bool {
        self.signals_of(run_id).next().is_some()
    }

    pub(super) fn has_request(&self, run_id: i64) -> bool {
        let mut requests = self.state.signals.range((run_id, i64::MIN)..(run_id, 0));
        requests.next().is_some()
    }

    pub(super) fn delete_request(&mut self, run_id: i64) {
        let signals = &mut self.state.signals;
        signals.retain(|_, signal| signal.run_id != run_id || signal.number > 0);
    }

    pub(super) fn is_cancel_pending(&self, run_id: i64) -> bool {
        let blocks = |step: &Step| match step.kind {
            StepKind::Cancelled => !self.rules.breaks(Fault::CancellationRepeats),
            kind => kind == StepKind::Pivot,
        };
        self.has_request(run_id) && !self.steps_of(run_id).any(blocks)
    }

    /// Returns `true` if a pending cancellation ends this unfinished step.
    pub(super) fn is_cancelling(&self, step: &Step) -> bool {
        let value = step.value.as_deref().unwrap_or_default();
        let is_cancellable = step.kind != StepKind::Retry
            || value.starts_with(br#"{"is_cancellable":true"#)
            || self.rules.breaks(Fault::CancellationEndsBackoff);
        is_cancellable && self.is_cancel_pending(step.run_id)
    }

    pub(super) fn end_run(&mut self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> bool {
        let rules = self.rules;
        let run_id = self.state.jobs.get(&claim.id).and_then(|job| job.run_id);
        let has_unseen_signals = |id| self.has_signals(id) && self.steps_of(id).next().is_none();
        if end == RunEnd::Cancelled && run_id.is_some_and(has_unseen_signals) {
            return false;
        }
        let Some(job) = self.hold_run(claim) else {
            return false;
        };
        match end {
            RunEnd::Cancelled => self.end_as_cancelled(claim.id),
            RunEnd::Continue { payload, headers } => {
                rules.give_back(job, 0);
                job.payload = payload.to_vec();
                job.headers = Headers::decode(Some(headers));
                job.run_at = rules.now;
                job.attempts = 0;
                job.last_error = None;
                job.errors.clear();
                job.progress = None;
                let run_id = job.run_id.expect("it has begun");
                self.clear_history(run_id);
            }
        }
        self.wakes.add(Topic::queue(claim.queue));
        true
    }

    fn clear_history(&mut self, run_id: i64) {
        self.state.steps.retain(|_, step| step.run_id != run_id);
        for fan_in in self.state.fan_ins.values_mut() {
            fan_in.run_id.take_if(|owner| *owner == run_id);
        }
        if self.rules.breaks(Fault::ContinuationLosesSignals) {
            self.state
                .signals
                .retain(|_, signal| signal.run_id != run_id);
        }
    }

    pub(super) fn end_as_cancelled(&mut self, id: i64) {
        let job = self.state.jobs.remove(&id).expect("it is live");
        self.member_ended(&job, MemberEnd::Cancelled);
        self.settle_keys();
        self.wakes.add(Topic::queue(&job.queue));
        match self.rules.fault {
            Some(Fault::CancelledIsKeptAsDone) => self.keep(job, JobState::Done),
            _ => self.keep(job, JobState::Cancelled),
        }
    }

    /// Applies the queue's policy to a job that has just been suspended at a step of this kind.
    pub(super) fn apply_wait_policy(&mut self, claim: &ClaimId<'_>, kind: StepKind) {
        let policy = self.policy(claim.queue);
        let is_by_key = self
            .state
            .by_key
            .iter()
            .any(|(_, queue)| queue == claim.queue);
        let is_wait = kind != StepKind::Retry || self.rules.breaks(Fault::StepBackoffFreesGroup);
        let job = self.state.jobs.get_mut(&claim.id).expect("it is suspended");
        job.priority = job.priority.max(policy.resume_priority.unwrap_or(i64::MIN));
        if policy.free_group_on_wait && job.group.is_some() && is_wait && !is_by_key {
            job.state = JobState::Waiting;
        }
        if kind == StepKind::Retry {
            self.apply_retry_policy(claim);
        }
    }

    /// Frees the group of a job that has just begun to back off, if the queue's policy says so.
    pub(super) fn apply_retry_policy(&mut self, claim: &ClaimId<'_>) {
        let policy = self.policy(claim.queue);
        let job = self.state.jobs.get_mut(&claim.id).expect("it is pending");
        if policy.free_group_on_retry && job.group.is_some() {
            job.state = JobState::Waiting;
        }
    }
}
