//! Saving a step, and continuing or suspending the workflow according to the result.

use std::time::{Duration, Instant};

use super::WorkflowRunner;
use crate::engine::{Engine, NewStep, SavedStep, StepKind};
use crate::outlined::outlined;
use crate::telemetry;
use crate::worker::Outcome;
use crate::worker::jobs::claimed::CLAIM_LOST;
use crate::worker::workflow::replay::{Halt, StepError, StepGuard};

impl<E: Engine> WorkflowRunner<E> {
    /// A successful write proves that the claim held when the write was sent.
    pub(super) fn record_write(&self, sent_at: Instant) {
        let key = self.claimed.key();
        self.tracker.update(|state| state.step_saved(key, sent_at));
        self.replay.record_write(sent_at);
        if let Some(activity) = &self.tracker.shared.activity {
            activity.touch(self.tracker.queue.shared_name());
        }
    }

    pub(super) fn new_step<'s, 'g: 's>(
        &'s self,
        step: &mut StepGuard<'g>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> NewStep<'s> {
        let is_fresh = self.claimed.job.attempts == 1 && self.claimed.job.last_error.is_none();
        // Saving a step marks the job as a workflow and resets its attempts. If neither is needed,
        // the engine can leave the job's row alone.
        let is_job_up_to_date =
            self.replay.has_progressed() || (self.replay.has_begun() && is_fresh);
        NewStep {
            claim: self.claimed.claim_id(),
            run_id: self.claimed.job.run_or_own_id(),
            number: step.number(),
            name: step.name,
            kind: step.kind,
            value,
            timeout_s: timeout.map(|time| self.store().seconds_for(time)),
            fan_in: step.fan_in,
            // The engines' fast paths only insert, so they can't overwrite a retry.
            changes_job: !is_job_up_to_date || step.next_try_at.is_some(),
            error: None,
            headers: None,
        }
    }

    pub(super) async fn save_without_tx(&self, step: &NewStep<'_>) -> Result<SavedStep, StepError> {
        let requested = self.tracker.shared.now();
        let saved = self.with_retries(|| self.store().save_step(*step)).await?;
        Ok(self.record_save(step.kind, saved, requested))
    }

    /// Counts a saved step. A completed one also proves that the claim was valid when it was sent.
    pub(super) fn record_save(
        &self,
        kind: StepKind,
        saved: SavedStep,
        requested: Instant,
    ) -> SavedStep {
        if matches!(saved, SavedStep::Ended(_)) {
            self.record_write(requested);
        }
        let outcome = match (&saved, kind) {
            (SavedStep::Waits(_), StepKind::Retry) => "retried",
            (SavedStep::Ended(_), StepKind::Failed) => "failed",
            (SavedStep::Ended(_), StepKind::Cancelled) => "cancelled",
            (SavedStep::Ended(_), _) => "done",
            _ => return saved,
        };
        telemetry::step_stored(&self.claimed.job.queue, outcome);
        saved
    }

    /// Acts on a save's result. Returns any signal payload if the step completed, or else halts.
    pub(super) fn apply_saved(
        &self,
        step: StepGuard<'_>,
        given: Option<&[u8]>,
        saved: SavedStep,
    ) -> Result<Option<Vec<u8>>, StepError> {
        match saved {
            SavedStep::Ended(signal) => {
                self.replay
                    .record_completion(&step, given.or(signal.as_deref()));
                self.claimed.record_completed_step(step.expected_number());
                match self.store().fault_injector() {
                    Some(injector) if injector.take_restart() => Err(self
                        .replay
                        .halt(Halt::End(Ok(Outcome::Snooze(Duration::ZERO))))),
                    _ => Ok(signal),
                }
            }
            SavedStep::Waits(deadline) => Err(self.suspend(step, deadline)),
            SavedStep::ClaimLost | SavedStep::Joined | SavedStep::CancelRequested => {
                Err(self.end_with(CLAIM_LOST.into()))
            }
        }
    }

    /// Like [`Self::apply_saved`], for a step that may be a wait and can therefore be cancelled.
    pub(super) async fn apply_or_cancel(
        &self,
        step: StepGuard<'_>,
        given: Option<&[u8]>,
        saved: SavedStep,
    ) -> Result<Option<Vec<u8>>, StepError> {
        if saved == SavedStep::CancelRequested {
            return Err(outlined(self.cancel_wait(step)).await?.into());
        }
        self.apply_saved(step, given, saved)
    }

    pub(super) fn suspend(&self, mut step: StepGuard<'_>, deadline: i64) -> StepError {
        let number = step.number();
        step.drop_keeping_fault_label();
        self.suspend_at(number, deadline)
    }

    pub(super) fn suspend_at(&self, step: i64, deadline: i64) -> StepError {
        let seconds = deadline.saturating_sub(self.claimed.job.claimed_at.unwrap_or(deadline));
        let duration = Duration::from_secs(seconds.max(0).unsigned_abs());
        self.replay.halt(Halt::Suspend { step, duration })
    }
}
