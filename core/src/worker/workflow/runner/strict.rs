//! Refusing a handler that has changed. See [`rules::strict`](crate::worker::workflow::rules::strict).

use super::WorkflowRunner;
use crate::engine::Engine;
use crate::error::truncated;
use crate::payload;
use crate::saga::compensation::Compensation;
use crate::saga::rules::{OnCompensation, Phase};
use crate::worker::Failure;
use crate::worker::workflow::replay::{GUARD, StepError, StepGuard};
use crate::worker::workflow::rules::strict::Novelty;

/// Leaves room for the advice in the job's error history.
const MAX_QUOTED_BYTES: usize = 120;

impl<E: Engine> WorkflowRunner<E> {
    /// Checks a step before it is looked up.
    pub(super) fn check_step(&self, step: &StepGuard<'_>) -> Result<(), StepError> {
        self.replay.check_announced(step)?;
        if !self.may_have_history() {
            return Ok(());
        }
        if let Some(former) = step.former_kind() {
            let problem = format!("{:?} is stored as a {former}", step.name);
            let remedy = "give the new call another name, and guard the old one with `will_replay`";
            return Err(self.replay.refuse(&problem, remedy));
        }
        let Some(novelty) = step.novelty() else {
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
        let reached = || format!("reached step {:?}", step.name);
        self.check_nothing_skipped(novelty, reached)?;
        // A sibling may yet retry the step. `all` checks that before this one starts.
        if novelty == Novelty::AheadOfSibling {
            return Ok(());
        }
        self.replay.check_retried_step(reached)
    }

    /// Checks an `all` whose branches have only replayed. A branch's `error` may be why a stored step is left over.
    pub(super) fn check_branches(
        &self,
        error: Option<&Failure>,
        has_stalled: bool,
    ) -> Result<(), StepError> {
        const REACHED: &str = "reached a new step in `all`";
        let Some(skipped) = self.replay.skipped(Novelty::Other) else {
            return self.replay.check_retried_step(|| REACHED.to_owned());
        };
        let mut problem = skipping(REACHED, &skipped);
        let mut remedy = GUARD;
        if let Some(error) = error {
            let error = truncated(error.message(), MAX_QUOTED_BYTES);
            problem += &format!(", and a branch has failed ({error})");
            remedy = "fix that failure, or guard the change with `is_new` or `will_replay`";
        } else if has_stalled {
            problem += ", and a branch is stuck outside its steps";
            remedy = "branches must not wait for each other, and slow calls belong in steps";
        }
        let delay = error.and_then(Failure::min_delay).unwrap_or_default();
        Err(self.replay.refuse_for(delay, &problem, remedy))
    }

    /// Checks a handler that has returned `Ok`, or wants to continue. One that hasn't loaded the steps passes.
    /// It may be older than they are, and would then repeat its effects after each refusal.
    pub(super) fn check_ending(&self) -> Result<(), StepError> {
        let reached = || "finished".to_owned();
        self.check_nothing_skipped(Novelty::Other, reached)?;
        // The block may hold the unfinished step under a new name, so neither name would ever complete.
        if self.replay.has_skipped_block() {
            self.replay.check_retried_step(reached)?;
        }
        Ok(())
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
        Err(self.replay.refuse(&problem, remedy))
    }

    pub(super) fn may_have_history(&self) -> bool {
        self.claimed.job.run_id.is_some()
    }

    fn check_nothing_skipped(
        &self,
        novelty: Novelty,
        reached: impl Fn() -> String,
    ) -> Result<(), StepError> {
        match self.replay.skipped(novelty) {
            Some(skipped) => Err(self.replay.refuse(&skipping(&reached(), &skipped), GUARD)),
            None => Ok(()),
        }
    }
}

fn skipping(reached: &str, skipped: &str) -> String {
    format!("it {reached} without replaying the stored step {skipped:?}")
}
