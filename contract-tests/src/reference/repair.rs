//! Finding and repairing stuck work.

use alkstore::engine::{ForgetSteps, SuspendedPage, Topic};
use alkstore::{Job, JobError, JobState, RunNowOutcome, Signal, Step, StepKind, UnexpectedSignal};

use super::Fault;
use super::database::Work;
use super::rules::Rules;

impl Rules {
    /// Adds to a job's error history. Call this while the job still has its worker and attempt.
    pub(super) fn record_error(self, job: &mut Job, message: &str) {
        let mut error = JobError::default();
        error.attempt = job.attempts;
        error.at = self.now;
        error.worker.clone_from(&job.worker_id);
        error.message = message.chars().take(JobError::MAX_CHARS).collect();
        if job.errors.len() >= JobError::MAX_ENTRIES {
            job.errors.remove(match self.fault {
                Some(Fault::HistoryLosesFirstError) => 0,
                _ => 1,
            });
        }
        job.errors.push(error);
    }
}

impl Work<'_> {
    pub(super) fn steps_of(&self, run_id: i64) -> impl Iterator<Item = &Step> {
        let steps = self.state.steps.range((run_id, 0)..=(run_id, i64::MAX));
        steps.map(|(_, step)| step)
    }

    /// Returns a workflow's unconsumed signals, without cancellation requests.
    pub(super) fn signals_of(&self, run_id: i64) -> impl Iterator<Item = &Signal> {
        let signals = self.state.signals.range((run_id, 0)..=(run_id, i64::MAX));
        signals.map(|(_, signal)| signal)
    }

    /// Returns the step that a job is suspended at.
    fn wait_of(&self, job: &Job) -> Option<Step> {
        let run_id = job.run_id?;
        let mut wait = self
            .steps_of(run_id)
            .find(|step| step.suspends(job))?
            .clone();
        let last_completed = self
            .steps_of(run_id)
            .filter_map(|step| step.ended_at)
            .last();
        wait.suspended_at
            .get_or_insert(last_completed.unwrap_or(job.created_at));
        Some(wait)
    }

    pub(super) fn suspensions(&self) -> impl Iterator<Item = (&Job, Step)> {
        self.state
            .jobs
            .values()
            .filter_map(|job| Some((job, self.wait_of(job)?)))
    }

    pub(super) fn run_job_now(&mut self, queue: &str, id: i64) -> RunNowOutcome {
        let rules = self.rules;
        let Some(job) = self.state.jobs.values().find(|job| {
            let is_live = job.state != JobState::Dead && !rules.has_expired(job);
            is_live && job.queue == queue && (job.id == id || job.run_id == Some(id))
        }) else {
            return RunNowOutcome::NotFound;
        };
        if job.state == JobState::Processing || rules.is_ready(job) {
            return RunNowOutcome::NotDelayed;
        }
        let id = job.id;
        if let Some(wait) = self.wait_of(job) {
            if matches!(wait.kind, StepKind::Signal | StepKind::Join) {
                return RunNowOutcome::Waiting;
            }
            if !rules.breaks(Fault::RunNowKeepsDeadline) {
                let step = self.state.steps.get_mut(&(wait.run_id, wait.number));
                step.expect("it is stored").deadline = Some(rules.now);
            }
        }
        let job = self.state.jobs.get_mut(&id).expect("it is live");
        // The branches of `all` back off separately, but an operator means them all.
        for step in self.state.steps.values_mut() {
            if Some(step.run_id) == job.run_id
                && step.kind == StepKind::Retry
                && !rules.breaks(Fault::RunNowKeepsDeadline)
            {
                step.deadline = step.deadline.min(Some(rules.now));
            }
        }
        job.run_at = rules.now;
        if job.state == JobState::Waiting && !self.state.awaiting.contains(&id) {
            // It must still count as delayed, or it would join its group by id instead of by time.
            job.created_at = job.created_at.min(rules.now - 1);
        }
        self.wakes.add(Topic::queue(queue));
        RunNowOutcome::Ready
    }

    pub(super) fn run_unchanged_now(&mut self, queue: &str, listed: &Job) -> bool {
        let job = self.state.jobs.get(&listed.id);
        job.is_some_and(|job| job.claims == listed.claims)
            && self.run_job_now(queue, listed.id) == RunNowOutcome::Ready
    }

    pub(super) fn cancel_unchanged(&mut self, queue: &str, listed: &Job) -> bool {
        let is_unchanged = self.state.jobs.get(&listed.id).is_some_and(|job| {
            let is_replaced = job.payload != listed.payload || job.group != listed.group;
            job.claims == listed.claims && !(job.unique_key.is_some() && is_replaced)
        });
        (is_unchanged || self.rules.breaks(Fault::BulkCancelTakesChanged))
            && self.cancel_job(queue, listed.id)
    }

    pub(super) fn forget_steps(&mut self, forget: ForgetSteps<'_>) {
        let run_id = forget.run_id;
        for number in forget.discarded_signals {
            self.state.signals.remove(&(run_id, *number));
        }
        let forgotten = self.steps_of(run_id).filter(|step| {
            (step.number >= forget.from || step.number == 0) && step.kind != StepKind::Compensation
        });
        let mut signals = Vec::new();
        for step in Vec::from_iter(forgotten.cloned()) {
            self.state.steps.remove(&(run_id, step.number));
            if let Some(fan_in) = step.fan_in.and_then(|id| self.state.fan_ins.get_mut(&id)) {
                fan_in.run_id = None;
            }
            if forget.returns_signals {
                signals.extend(consumed_signal(forget.queue, step));
            }
        }
        if self.rules.breaks(Fault::RestartReordersSignals) {
            signals.reverse();
        }
        // Renumber the unconsumed signals, to make room for the returned ones ahead of them.
        signals.extend(self.signals_of(run_id).cloned());
        self.state
            .signals
            .retain(|_, signal| signal.run_id != run_id || signal.number < 0);
        for (number, mut signal) in (1..).zip(signals) {
            signal.number = number;
            self.state.signals.insert((run_id, number), signal);
        }
    }

    pub(super) fn list_suspended(&self, page: SuspendedPage<'_>) -> Vec<(Job, i64)> {
        let latest = page
            .min_age_s
            .map_or(i64::MAX, |age| self.rules.now.saturating_sub(age));
        let mut jobs: Vec<_> = self
            .suspensions()
            .filter(|(job, _)| job.queue == page.queue)
            .filter(|(_, wait)| page.name.is_none_or(|name| name == wait.name))
            .filter_map(|(job, wait)| Some((job.clone(), wait.suspended_at?)))
            .filter(|(job, at)| *at <= latest && (*at, job.run_id.unwrap_or(job.id)) > page.after)
            .collect();
        jobs.sort_by_key(|(job, at)| (*at, job.run_id));
        jobs.truncate(usize::try_from(page.limit).unwrap_or(0));
        let mut bytes_left = page.bytes;
        jobs.retain(|(job, _)| {
            let fits = bytes_left > 0;
            bytes_left = bytes_left.saturating_sub_unsigned(job.page_bytes() as u64);
            fits
        });
        jobs
    }

    pub(super) fn unexpected_signals(
        &self,
        min_age_s: i64,
    ) -> impl Iterator<Item = UnexpectedSignal> {
        let latest = self.rules.now.saturating_sub(min_age_s);
        let mut waits = Vec::from_iter(self.suspensions().filter(|(_, wait)| {
            wait.kind == StepKind::Signal
                && self
                    .signals_of(wait.run_id)
                    .all(|signal| signal.name != wait.name)
        }));
        waits.sort_by_key(|(_, wait)| wait.run_id);
        waits.into_iter().filter_map(move |(job, wait)| {
            let signal = self
                .signals_of(wait.run_id)
                .find(|signal| signal.sent_at <= latest)?;
            let mut unexpected = UnexpectedSignal::default();
            unexpected.queue.clone_from(&job.queue);
            unexpected.job = job.id;
            unexpected.name.clone_from(&signal.name);
            unexpected.sent_at = signal.sent_at;
            unexpected.awaited = wait.name;
            Some(unexpected)
        })
    }

    pub(super) fn find_queue_of(&self, id: i64) -> Option<String> {
        let kept = self
            .state
            .done
            .values()
            .filter(|job| self.is_kept(&job.queue, job));
        let mut jobs = self.state.jobs.values().chain(kept);
        let job = jobs.find(|job| job.id == id || job.run_id == Some(id))?;
        Some(job.queue.clone())
    }
}

fn consumed_signal(queue: &str, step: Step) -> Option<Signal> {
    let mut signal = Signal::default();
    signal.value = step.value.filter(|_| step.kind == StepKind::Signal)?;
    signal.sent_at = step.ended_at?;
    signal.run_id = step.run_id;
    signal.queue = queue.into();
    signal.name = step.name;
    Some(signal)
}
