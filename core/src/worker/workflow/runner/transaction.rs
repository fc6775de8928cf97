//! Saving a step in the same transaction as other writes: those of a `step_tx`, a join's children
//! or a forwarded cancellation.

use std::slice::from_ref;

use tokio::sync::OwnedSemaphorePermit;

use super::WorkflowRunner;
use crate::engine::{Engine, NewStep, SavedStep};
use crate::tx::{OwnClaim, Tx};
use crate::worker::Failure;
use crate::worker::jobs::executor::attempt::with_limit_paused;
use crate::worker::jobs::executor::transaction::commit_one;
use crate::worker::workflow::replay::{Halt, StepError, StepGuard};

impl<E: Engine> WorkflowRunner<E> {
    /// Waits for a transaction permit and begins the step's transaction. As with `handle_tx`, the
    /// wait doesn't count towards the run limit.
    pub(crate) async fn begin_step(
        &self,
        name: &str,
    ) -> Result<(Tx<E>, Option<OwnedSemaphorePermit>), StepError> {
        let store = self.store();
        let token = self.claimed.token();
        let begin = with_limit_paused(&self.tracker, &self.claimed, async {
            let permit = tokio::select! {
                biased;
                permit = store.handler_limits().transaction_permit() => permit,
                () = token.wait() => None,
                () = self.tracker.shared.stop.wait() => None,
            };
            self.check_can_run(name)?;
            let begun = self.tracker.begin_tx(from_ref(&self.claimed)).await;
            Ok::<_, StepError>((begun, permit))
        });
        let (begun, mut permit) = begin.await?;
        let mut tx = begun.map_err(|error| self.end_with(Failure::interrupted(&error)))?;
        self.check_can_run(name)?;
        tx.take_permit(&mut permit);
        tx.own
            .push(OwnClaim::new(self.claimed.job.id, self.claimed.proof()));
        Ok((tx, permit))
    }

    /// Stores a step as the last write of its transaction, and commits.
    pub(crate) async fn commit_step(
        &self,
        tx: Tx<E>,
        mut step: StepGuard<'_>,
        value: &[u8],
    ) -> Result<(), StepError> {
        let new = self.new_step(&mut step, Some(value), None);
        let saved = self.save_and_commit(tx, &new).await?;
        self.apply_saved(step, Some(value), saved).map(drop)
    }

    pub(super) async fn save_and_commit(
        &self,
        mut tx: Tx<E>,
        step: &NewStep<'_>,
    ) -> Result<SavedStep, StepError> {
        let failed = |error| self.fail(step.name, &error);
        let requested = self.tracker.shared.now();
        let saved = tx.save_step(step).await.map_err(failed)?;
        if !matches!(saved, SavedStep::ClaimLost | SavedStep::CancelRequested) {
            match tx.commit().await {
                // The commit succeeded but its reply was lost. End the attempt without counting it.
                Err(error)
                    if error.is_transient() && !error.is_locked() && self.is_stored(step).await =>
                {
                    return Err(self.end_with(Failure::interrupted(&error)));
                }
                committed => committed.map_err(failed)?,
            }
        } else if tx.has_own_cancel() {
            // The step has cancelled its own job.
            let result = commit_one(&self.tracker, &self.claimed, tx).await;
            return Err(self.replay.halt(Halt::End(result)));
        } else {
            tx.rollback().await.ok();
        }
        Ok(self.record_save(step.kind, saved, requested))
    }

    /// Checks whether a commit whose reply was lost saved the step.
    async fn is_stored(&self, step: &NewStep<'_>) -> bool {
        let read = || self.read_after_commit(step.number);
        let stored = self.tracker.retry_while_leased(&self.claimed, read).await;
        stored.is_ok_and(|(_, step)| step.is_some())
    }
}
