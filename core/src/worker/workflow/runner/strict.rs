//! Refusing or reporting a handler that has changed. See [`rules::strict`](crate::worker::workflow::rules::strict).

use super::WorkflowRunner;
use crate::engine::{Engine, JobError};
use crate::error::truncated;
use crate::payload;
use crate::saga::compensation::Compensation;
use crate::saga::rules::{OnCompensation, Phase};
use crate::worker::Failure;
use crate::worker::setup::warn_of_changed_handler;
use crate::worker::workflow::replay::{StepError, StepGuard};
use crate::worker::workflow::rules::strict::Novelty;

/// Leaves room for the advice in the job's error history.
const MAX_QUOTED_BYTES: usize = 120;

impl<E: Engine> WorkflowRunner<E> {
    /// Checks a step before it is looked up.
    pub(super) fn check_step(&self, step: &StepGuard<'_>) -> Result<(), StepError> {
        let Some(novelty) = self.may_have_history().then(|| step.novelty()).flatten() else {
            return Ok(());
        };
        if novelty == Novelty::Compensation {
            // A call that is skipped or refused starts nothing.
            let decision = self
                .replay
                .phase()
                .on_compensation(self.replay.upcoming_pivot());
            if !matches!(decision, OnCompensation::Store(_)) {
                return Ok(());
            }
        }
        self.check_nothing_skipped(novelty, || format!("reached step {:?}", step.name))
    }

    /// Checks an `all` whose branches have only replayed. A branch's `error` may be why a stored step is left over.
    pub(super) fn check_branches(&self, error: Option<&Failure>) -> Result<(), StepError> {
        let reached = "reached a new step in `all`";
        let Some(error) = error else {
            return self.check_nothing_skipped(Novelty::Other, || reached.to_owned());
        };
        let Some(skipped) = self.replay.take_skipped(Novelty::Other) else {
            return Ok(());
        };
        let message = format!(
            "{}: the handler {reached} without replaying the stored step {skipped:?}, and a branch has failed ({}); \
             fix that failure or guard the handler's change with `will_replay`; then requeue the workflow if it has died",
            JobError::REFUSED_CHANGE,
            truncated(error.message(), MAX_QUOTED_BYTES),
        );
        let delay = error.min_delay().unwrap_or_default();
        Err(self.end_with(Failure::retry_after(delay, message)))
    }

    /// Checks a handler that has returned `Ok`, or wants to continue. It may not have called any step.
    pub(super) async fn check_ending(&self) -> Result<(), StepError> {
        if self.is_strict {
            self.load_steps().await?;
        }
        self.check_nothing_skipped(Novelty::Other, || "finished".to_owned())
    }

    /// Checks that a replayed compensation would still enqueue the same job. That no longer matters once the
    /// pivot has begun, because the handler only moves forward from there.
    pub(super) fn check_compensation(
        &self,
        name: &str,
        stored: &[u8],
        given: &Compensation,
    ) -> Result<(), StepError> {
        let difference = || given.difference(&payload::decode(stored).ok()?);
        let Some(part) = (self.replay.phase() == Phase::Owing)
            .then(difference)
            .flatten()
        else {
            return Ok(());
        };
        let problem = format!(
            "the compensation {name:?} has a different queue or payload than the stored one, which would still run: {part} differs"
        );
        let remedy = "deploy a handler that passes the stored job or, if the stored job is still right, one that skips \
            the call when `will_replay` finds it";
        self.on_change(name, &problem, remedy)
    }

    pub(super) fn may_have_history(&self) -> bool {
        self.claimed.job.run_id.is_some()
    }

    pub(super) fn check_nothing_skipped(
        &self,
        novelty: Novelty,
        reached: impl Fn() -> String,
    ) -> Result<(), StepError> {
        while let Some(skipped) = self.replay.take_skipped(novelty) {
            let problem = format!(
                "the handler {} without replaying the stored step {skipped:?}",
                reached()
            );
            let remedy = "deploy a handler that calls the stored step, guarding any change with `will_replay`; if the code \
                hasn't changed, its steps may depend on hash order or the time";
            self.on_change(&skipped, &problem, remedy)?;
        }
        Ok(())
    }

    /// Halts instead of returning an error, which the handler could turn into a rollback.
    fn on_change(&self, stored: &str, problem: &str, remedy: &str) -> Result<(), StepError> {
        if self.is_strict {
            let error = format!("{}: {problem}; {remedy}", JobError::REFUSED_CHANGE);
            return Err(self.end_with(error.into()));
        }
        warn_of_changed_handler(&self.tracker.shared, &self.claimed.job, stored, problem);
        Ok(())
    }
}
