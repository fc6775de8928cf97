//! Storing which steps may have taken effect without being stored. See [`UnfinishedSteps`].
//!
//! A write before every step would halve a workflow's speed. So this waits for the end of the attempt, unless the
//! job can expire, because that ends the claim at once.

use super::WorkflowRunner;
use crate::engine::Engine;
use crate::error::Result;
use crate::outlined::outlined;
use crate::queue::workflow::unfinished::{StepTracker as _, UnfinishedSteps};
use crate::worker::Outcome;
use crate::worker::jobs::claimed::{CLAIM_LOST, Verdict};
use crate::worker::workflow::replay::StepError;

impl<E: Engine> WorkflowRunner<E> {
    /// Brings the stored list up to date before a step runs.
    pub(super) async fn update_list(&self) -> Result<(), StepError> {
        let _writing = self.lock_writes().await;
        let Some(list) = self.replay.changed_list() else {
            return Ok(());
        };
        let requested = self.tracker.shared.now();
        if !self.with_retries(|| self.save_list(&list)).await? {
            return Err(self.end_with(CLAIM_LOST.into()));
        }
        self.record_write(requested);
        self.replay.note_listed(list);
        Ok(())
    }

    /// Makes the writes and checks that must precede the verdict's own write.
    pub(super) async fn conclude(&self, verdict: Verdict) -> Verdict {
        let list = match &verdict {
            Verdict::Returned(Ok(Outcome::Done))
            | Verdict::Continued(_)
            | Verdict::Cancelled
            | Verdict::RolledBack(_) => None,
            _ => self.replay.changed_list(),
        };
        if let Some(list) = list {
            // On failure the steps go unrecorded, as they would in a crash.
            let save = || self.save_list(&list);
            let saved = outlined(self.tracker.retry_while_leased(&self.claimed, save)).await;
            if saved.is_ok() {
                self.replay.note_listed(list);
            }
        }
        self.apply_late_request(verdict).await
    }

    async fn save_list(&self, list: &UnfinishedSteps) -> Result<bool> {
        let (claim, run_id) = (self.claimed.claim_id(), self.claimed.job.run_or_own_id());
        self.store().save_unfinished(claim, run_id, list).await
    }
}
