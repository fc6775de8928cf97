//! Workflows. Each operation ends by waking those whose waits are over, and by forgetting those whose jobs are gone.

use alkstore::engine::{ClaimId, EXPORT_PAGE_BYTES, NewSignal, NewStep, RunPage, SavedStep, Topic};
use alkstore::{Headers, Job, JobState, Signal, Step, StepKind};

use super::Fault;
use super::database::Work;

impl Work<'_> {
    /// Lets the job of a claim begin its run, and returns it.
    pub(super) fn hold_run(&mut self, claim: &ClaimId<'_>) -> Option<&mut Job> {
        let job = self.state.jobs.get_mut(&claim.id)?;
        if !self.rules.holds(job, claim) && !self.rules.breaks(Fault::StepIgnoresClaim) {
            return None;
        }
        job.run_id.get_or_insert(job.id);
        if !self.rules.breaks(Fault::BegunRunIsReplaced) {
            self.state.begun.insert(job.id);
        }
        Some(job)
    }

    pub(super) fn save_step(&mut self, new: &NewStep<'_>) -> SavedStep {
        let (rules, key) = (self.rules, (new.run_id, new.number));
        if self.hold_run(&new.claim).is_none() {
            return SavedStep::ClaimLost;
        }
        let is_saga_step = matches!(new.kind, StepKind::Compensation | StepKind::Pivot);
        if is_saga_step {
            if !self.state.steps.contains_key(&key) && self.is_cancel_pending(new.run_id) {
                return SavedStep::CancelRequested;
            }
            let job = self.state.jobs.get_mut(&new.claim.id).expect("it is held");
            job.headers = Headers::decode(new.headers);
        }
        let mut step = self.state.steps.get(&key).cloned().unwrap_or_default();
        if let Some(error) = new.error
            && step.ended_at.is_none()
            && step.value.as_deref() != new.value
        {
            let job = self.state.jobs.get_mut(&new.claim.id).expect("it is held");
            rules.record_error(job, error);
        }
        let was_retry = step.kind == StepKind::Retry;
        (step.run_id, step.number) = key;
        (step.name, step.kind, step.fan_in) = (new.name.into(), new.kind, new.fan_in);
        if step.deadline.is_none() || was_retry || rules.breaks(Fault::DeadlineStartsAgain) {
            step.deadline = new.timeout_s.map(|timeout| rules.after(timeout));
        }
        let deadline = step.deadline.unwrap_or(i64::MAX);
        let value = match (new.value, self.first_signal(&step)) {
            _ if step.ended_at.is_some() => return SavedStep::Ended(step.value),
            (Some(value), _) if step.kind == StepKind::Retry => {
                step.value = Some(value.to_vec());
                Err(SavedStep::Waits(deadline))
            }
            (Some(value), _) => Ok(Some(value.to_vec())),
            _ if is_saga_step => Err(SavedStep::Waits(deadline)),
            _ if self.is_cancelling(&step) => Err(SavedStep::CancelRequested),
            (None, Some(signal)) if rules.breaks(Fault::SignalIsNotConsumed) => {
                Ok(Some(self.state.signals[&signal].value.clone()))
            }
            (None, Some(signal)) => Ok(self
                .state
                .signals
                .remove(&signal)
                .map(|signal| signal.value)),
            _ if deadline > rules.now && !self.is_joined(&step) => Err(SavedStep::Waits(deadline)),
            _ if step.kind == StepKind::Join => Err(SavedStep::Joined),
            _ => Ok(None),
        };
        if let Ok(value) = &value {
            (step.ended_at, step.value, step.suspended_by) = (Some(rules.now), value.clone(), None);
            step.suspended_at = None;
            let job = self.state.jobs.get_mut(&new.claim.id).expect("it is held");
            if !rules.breaks(Fault::StepKeepsAttempts) {
                (job.attempts, job.last_error) = (1, None);
            }
        }
        if step.kind == StepKind::Cancelled {
            self.delete_request(new.run_id);
        }
        self.state.steps.insert(key, step);
        value.map_or_else(|open| open, SavedStep::Ended)
    }

    fn first_signal(&self, wait: &Step) -> Option<(i64, i64)> {
        let mut signals = self
            .state
            .signals
            .range((wait.run_id, 0)..=(wait.run_id, i64::MAX));
        let first = signals.find(|(_, signal)| {
            wait.kind == StepKind::Signal
                && match self.rules.fault {
                    Some(Fault::SignalsFoldCase) => signal.name.eq_ignore_ascii_case(&wait.name),
                    _ => signal.name == wait.name,
                }
        });
        first.map(|(key, _)| *key)
    }

    fn is_joined(&self, wait: &Step) -> bool {
        wait.fan_in
            .is_some_and(|id| self.live_members(id).is_empty())
    }

    pub(super) fn suspend_run(&mut self, claim: &ClaimId<'_>, number: i64) -> bool {
        let rules = self.rules;
        let Some(run_id) = self.hold_run(claim).and_then(|job| job.run_id) else {
            return false;
        };
        let wait = self
            .state
            .steps
            .get_mut(&(run_id, number))
            .expect("it is stored");
        let job = self.state.jobs.get_mut(&claim.id).expect("it is held");
        wait.suspended_by = Some(claim.claims);
        wait.suspended_at = Some(failing_since(wait).map_or(rules.now, |at| at.min(rules.now)));
        rules.give_back(job, 0);
        job.attempts += i64::from(rules.breaks(Fault::SuspensionUsesAttempt));
        job.run_at = wait.deadline.unwrap_or(0).max(rules.now);
        job.created_at = job.created_at.min(rules.now);
        let kind = wait.kind;
        self.apply_wait_policy(claim, kind);
        self.wakes.add(Topic::queue(claim.queue));
        true
    }

    pub(super) fn send_signal(&mut self, new: &NewSignal<'_>) -> bool {
        let rules = self.rules;
        let is_addressed = |job: &&mut Job| {
            (job.id == new.id
                || job.run_id == Some(new.id) && !rules.breaks(Fault::RequeueLosesAddress))
                && job.queue == new.queue
                && (new.reaches_dead || job.state != JobState::Dead && !rules.has_expired(job))
        };
        let Some(job) = self.state.jobs.values_mut().find(is_addressed) else {
            return false;
        };
        if rules.breaks(Fault::SignalShortensBackoff) {
            job.run_at = rules.now;
        }
        let mut signal = Signal::default();
        let (id, run_id) = (job.id, *job.run_id.get_or_insert(job.id));
        signal.run_id = run_id;
        signal.number = 1 + self.state.signals.keys().map(|key| key.1).fold(0, i64::max);
        (signal.queue, signal.name) = (new.queue.into(), new.name.into());
        (signal.sent_at, signal.value) = (rules.now, new.value.to_vec());
        self.state.signals.insert((run_id, signal.number), signal);
        self.protect_signals(id, run_id);
        true
    }

    pub(super) fn requeue_run(&mut self, run_id: i64, id: i64) {
        self.state.requeued.remove(&run_id);
        self.state.jobs.get_mut(&id).expect("it is new").run_id = Some(run_id);
        self.state.begun.insert(id);
        let steps = self.state.steps.range_mut((run_id, 0)..=(run_id, i64::MAX));
        for (_, step) in steps {
            step.suspended_by = None;
            step.suspended_at = None;
        }
    }

    pub(super) fn follow_runs(&mut self) {
        let state = &*self.state;
        if state.steps.is_empty() && state.signals.is_empty() {
            return;
        }
        let jobs = || state.jobs.values().chain(state.done.values());
        let is_over = |job: &&Job| {
            let mut steps = job
                .run_id
                .iter()
                .flat_map(|id| state.steps.range((*id, 0)..=(*id, i64::MAX)));
            job.run_at > self.rules.now
                && steps.any(|(_, wait)| {
                    wait.suspends(job)
                        && (self.first_signal(wait).is_some()
                            || self.is_joined(wait)
                            || self.is_cancelling(wait)
                            || self.must_roll_back(job))
                })
        };
        let woken = Vec::from_iter(jobs().filter(is_over).map(|job| job.id));
        let mut kept = state.requeued.clone();
        // A join's fan-in is stored before its step, when the job may have no workflow id yet.
        kept.extend(jobs().map(|job| job.run_id.unwrap_or(job.id)));
        for id in woken {
            let job = self.state.jobs.get_mut(&id).expect("it is pending");
            job.run_at = self.rules.now;
            if !self.rules.breaks(Fault::SignalWakesNobody) {
                self.wakes.add(Topic::queue(&job.queue));
            }
        }
        if !self.rules.breaks(Fault::RunOutlastsJob) {
            self.state
                .steps
                .retain(|(run_id, _), _| kept.contains(run_id));
            self.state
                .signals
                .retain(|(run_id, _), _| kept.contains(run_id));
            for fan_in in self.state.fan_ins.values_mut() {
                fan_in.run_id.take_if(|run_id| !kept.contains(run_id));
            }
        }
    }

    pub(super) fn import_signal(&mut self, signal: &Signal) {
        let (jobs, done) = (&mut self.state.jobs, &mut self.state.done);
        if let Some(job) = jobs
            .get_mut(&signal.run_id)
            .or(done.get_mut(&signal.run_id))
        {
            job.run_id = Some(signal.run_id);
        }
        self.state
            .signals
            .insert((signal.run_id, signal.number), signal.clone());
    }
}

/// Returns when a retried step's tries began to fail.
fn failing_since(wait: &Step) -> Option<i64> {
    wait.value_as::<serde_json::Value>().ok()??["since"].as_i64()
}

pub(super) fn page<T: Clone>(
    all: &std::collections::BTreeMap<(i64, i64), T>,
    page: RunPage,
    size: impl Fn(&T) -> usize,
) -> Vec<T> {
    let mut bytes = EXPORT_PAGE_BYTES;
    let fits = |entry: &&T| {
        let left = bytes.saturating_sub_unsigned(size(entry) as u64);
        std::mem::replace(&mut bytes, left) > 0
    };
    let entries = all
        .iter()
        .filter(|(key, _)| **key > page.after && key.0 <= page.last_run_id);
    let entries = entries
        .map(|(_, entry)| entry)
        .take(usize::try_from(page.limit).unwrap_or(0));
    entries.take_while(fits).cloned().collect()
}
