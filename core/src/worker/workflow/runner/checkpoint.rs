//! Finding out whether the application's own transaction has stored a step.
//!
//! The body's result proves nothing: a commit can fail after it took effect, and a body can return
//! `Ok` without committing. So only the stored step counts.

use std::pin::pin;

use super::WorkflowRunner;
use crate::command::StepAddress;
use crate::engine::{ClaimProof, Engine, RunPage, SavedStep, Step};
use crate::error::Result;
use crate::faults::Write;
use crate::worker::Failure;
use crate::worker::jobs::claimed::CLAIM_LOST;
use crate::worker::workflow::replay::{StepError, StepGuard, failure, in_step};

const NO_CHECKPOINT: &str = "the body returned `Ok` without committing its checkpoint; check \
    whether its writes were committed before you requeue this job";

impl<E: Engine> WorkflowRunner<E> {
    pub(super) fn checkpoint_address(&self, step: &StepGuard<'_>) -> Result<StepAddress> {
        self.store().apply_sql()?;
        step.open_checkpoint();
        let mut claim = self.claimed.claim_id();
        if let Some(injector) = self.store().fault_injector()
            && injector.refuses_checkpoint()
        {
            // The database refuses a stale claim, so the retry repeats whatever the body committed
            // before the checkpoint. Writes after the checkpoint aren't reached, and go undetected.
            claim.claims = self.claimed.job.claims - 1;
        }
        Ok(StepAddress {
            queue: claim.queue.to_owned(),
            job: claim.id,
            claims: claim.claims,
            worker: self.claimed.job.worker_id.clone().unwrap_or_default(),
            number: step.expected_number(),
            name: step.name.to_owned(),
        })
    }

    pub(super) async fn finish_checkpoint(
        &self,
        mut step: StepGuard<'_>,
        result: Result<(), Failure>,
    ) -> Result<Vec<u8>, StepError> {
        let name = step.name;
        let number = step.expected_number();
        let requested = self.tracker.shared.now();
        let read = || async {
            let read = pin!(self.read_after_commit(number));
            self.store().with_fault_point(Write::SaveStep, read).await
        };
        let (is_claim_valid, stored) = self.with_retries(read).await?;
        if !is_claim_valid {
            return Err(self.end_with(CLAIM_LOST.into()));
        }
        let stored = stored.filter(|stored| stored.name == name && stored.ended_at.is_some());
        let Some(value) = stored.and_then(|stored| stored.value) else {
            return Err(match result {
                Ok(()) if self.may_have_lost(number).await? => self.end_with(CLAIM_LOST.into()),
                Ok(()) => self.end_with(Failure::permanent(failure(name, &NO_CHECKPOINT))),
                Err(failure) => in_step(name, failure).into(),
            });
        };
        // Now that the step is stored, its number and name are used up.
        step.number();
        let saved = self.record_save(step.kind, SavedStep::Ended(None), requested);
        self.apply_saved(step, Some(&value), saved)?;
        Ok(value)
    }

    /// Returns whether a missing step may have committed, and then been lost in a failover. The engine only looks for a
    /// claim's step if the server has changed.
    async fn may_have_lost(&self, number: i64) -> Result<bool, StepError> {
        let proof = ClaimProof::of(&self.claimed.job).after_step(number);
        let claim = proof.claim_id(&self.claimed.reports.queue, self.claimed.job.id);
        let confirm = || async { self.store().engine_if_open()?.begin_run(&claim).await };
        Ok(proof.is_stamped() && !self.with_retries(confirm).await?)
    }

    /// Returns whether the claim is valid, and the step with this number. A commit whose reply was
    /// lost may still be in progress, so we first call `begin_run`, which needs the same job lock.
    pub(super) async fn read_after_commit(&self, number: i64) -> Result<(bool, Option<Step>)> {
        let engine = self.store().engine_if_open()?;
        let claim = self.claimed.claim_id();
        let is_claim_valid = engine.begin_run(&claim).await?;
        let mut page = RunPage::of(self.claimed.job.run_or_own_id());
        page.after.1 = number - 1;
        page.limit = 1;
        let step = engine.list_steps(page).await?.pop();
        if is_claim_valid && step.is_none() {
            // Between the two calls, the job may have been cancelled or finished by another worker.
            // That deletes its steps, and mustn't be mistaken for a rollback.
            return Ok((engine.begin_run(&claim).await?, None));
        }
        Ok((is_claim_valid, step))
    }
}
