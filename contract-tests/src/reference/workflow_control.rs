//! Finding, cancelling and continuing workflows.

use alkstore::engine::{CancelTarget, ClaimId, RequeuedJob, RunAddress, RunEnd, RunIds, Topic};
use alkstore::{CancelOutcome, Headers, Job, JobState, Signal, Step, StepKind};

use super::Fault;
use super::database::Work;

/// The signal number of a cancellation request. A repeated request replaces the earlier one.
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
                .max_by_key(|job| (job.state != JobState::Dead, job.id)),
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
        let is_requeued = job.run_id.is_some_and(|run_id| run_id != job.id);
        job.is_plain_requeue = is_requeued && !self.state.begun.contains(&job.id);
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
        let Some(job) = self.state.jobs.get_mut(&id) else {
            return CancelOutcome::NotFound;
        };
        self.wakes.add(Topic::queue(&job.queue));
        let outcome = if job.state == JobState::Dead || self.rules.has_expired(job) {
            CancelOutcome::Dead
        } else if job.state == JobState::Processing || self.state.begun.contains(&id) {
            CancelOutcome::Requested
        } else {
            self.end_as_cancelled(id);
            return CancelOutcome::Cancelled;
        };
        let mut request = Signal::default();
        request.run_id = *job.run_id.get_or_insert(id);
        request.number = REQUEST;
        request.queue.clone_from(&job.queue);
        request.name = "cancel".into();
        request.value = b"null".to_vec();
        request.sent_at = self.rules.now;
        self.state
            .signals
            .insert((request.run_id, REQUEST), request);
        outcome
    }

    /// Returns `true` if a pending cancellation ends this unfinished step.
    pub(super) fn is_cancelling(&self, step: &Step) -> bool {
        let run_id = step.run_id;
        let mut requests = self.state.signals.range((run_id, i64::MIN)..(run_id, 0));
        let mut steps = self.state.steps.range((run_id, 0)..=(run_id, i64::MAX));
        requests.next().is_some()
            && (step.kind != StepKind::Retry || self.rules.breaks(Fault::CancellationEndsBackoff))
            && (steps.all(|(_, step)| step.kind != StepKind::Cancelled)
                || self.rules.breaks(Fault::CancellationRepeats))
    }

    pub(super) fn end_run(&mut self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> bool {
        let rules = self.rules;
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

    fn end_as_cancelled(&mut self, id: i64) {
        let job = self.state.jobs[&id].clone();
        self.cancel_job(&job.queue, id);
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
    }
}
