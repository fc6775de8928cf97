//! Renumbering the stored steps of an `all`. See [`rules::order`](crate::worker::workflow::rules::order).

use std::slice::from_ref;

use super::WorkflowRunner;
use crate::engine::{Engine, NewStep, Record, SavedStep, Step, StepKind};
use crate::error::Result;
use crate::worker::workflow::replay::StepError;
use crate::worker::workflow::rules::order::{BranchPositions, renumbered};

impl<E: Engine> WorkflowRunner<E> {
    /// The history is valid in either order, so a failed write doesn't end the attempt. The next replay tries again.
    pub(super) async fn move_failures_last(
        &self,
        positions: &BranchPositions,
        after: i64,
    ) -> Result<(), StepError> {
        let (steps, _) = self
            .with_retries(|| {
                self.store()
                    .read_steps_after(self.claimed.job.run_or_own_id(), after)
            })
            .await?;
        if let Err(error) = self.overwrite(renumbered(steps, positions)).await {
            tracing::warn!(
                error = %format_args!("{error:#}"),
                workflow = self.claimed.job.run_or_own_id(),
                "could not move failed steps behind their siblings, so a restart from them would repeat the siblings"
            );
        }
        Ok(())
    }

    /// Replaces the steps that have these numbers, unless the claim is lost.
    async fn overwrite(&self, steps: Vec<Step>) -> Result<()> {
        let Some(first) = steps.first() else {
            return Ok(());
        };
        // Saving a completed step again changes nothing, but checks the claim and locks the job.
        let fence = NewStep {
            claim: self.claimed.claim_id(),
            run_id: first.run_id,
            number: first.number,
            name: &first.name,
            kind: StepKind::Step,
            value: first.value.as_deref(),
            timeout_s: None,
            fan_in: None,
            changes_job: false,
            error: None,
            headers: None,
        };
        let mut tx = self.tracker.begin_tx(from_ref(&self.claimed)).await?;
        let saved = tx.run(async |engine, scope| engine.save_step(scope, &fence).await);
        if saved.await? == SavedStep::ClaimLost {
            return tx.rollback().await;
        }
        let records = Vec::from_iter(steps.into_iter().map(Record::Step));
        tx.run(async |engine, scope| engine.import(scope, &records).await)
            .await?;
        tx.commit().await
    }
}
