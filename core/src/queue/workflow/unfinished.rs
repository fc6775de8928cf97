//! The list of a workflow's steps that may have taken effect, but aren't stored.
//!
//! A deploy that renamed such a step would repeat its effect under another key. The list is stored as step 0. So it
//! lasts as long as the other steps, through requeues, expiries and copies, but isn't part of the history.

use std::collections::BTreeSet;
use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use crate::engine::{ClaimId, Engine, NewStep, SavedStep, Scope, Step, StepKind};
use crate::error::Result;
use crate::payload;
use crate::store::Store;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct UnfinishedSteps {
    /// May include steps that have since completed, because saving a step doesn't update the list.
    pub(crate) names: BTreeSet<String>,
    /// How many steps had completed.
    pub(crate) completed: usize,
}

impl UnfinishedSteps {
    pub(crate) const NUMBER: i64 = 0;

    /// Returns the list if it is stored in this step.
    pub(crate) fn of(step: &Step) -> Option<Self> {
        let is_list = step.number == Self::NUMBER && step.kind == StepKind::Retry;
        is_list.then(|| step.value_as().ok())??
    }

    /// Removes the names that no longer apply to a workflow with this history.
    pub(crate) fn given(mut self, steps: &[Step]) -> Self {
        // A restart by 0.1.9 leaves the list in place.
        if steps.iter().filter(|step| step.ended_at.is_some()).count() < self.completed {
            self.names.clear();
        }
        for step in steps {
            self.names.remove(&step.name);
        }
        self
    }
}

/// An attempt's knowledge of its steps.
pub(crate) trait StepTracker: Debug + Send + Sync {
    /// Returns the new list, or `None` if the stored one is up to date.
    fn changed_list(&self) -> Option<UnfinishedSteps>;
}

impl<E: Engine> Store<E> {
    /// Replaces a workflow's list. Returns `false` if the claim is no longer valid.
    pub(crate) async fn save_unfinished(
        &self,
        claim: ClaimId<'_>,
        run_id: i64,
        list: &UnfinishedSteps,
    ) -> Result<bool> {
        let value = payload::encode(list, usize::MAX)?;
        // A retry is the only kind of step whose value can be replaced.
        let step = NewStep {
            claim,
            run_id,
            number: UnfinishedSteps::NUMBER,
            name: "unfinished",
            kind: StepKind::Retry,
            value: Some(&value),
            timeout_s: Some(0),
            fan_in: None,
            changes_job: true,
            error: None,
            headers: None,
        };
        let saved = self.engine_if_open()?.save_step(Scope::AutoCommit, &step);
        Ok(saved.await? != SavedStep::ClaimLost)
    }

    /// Returns whether this step is a list of which nothing applies any more.
    pub(crate) async fn is_spent_list(&self, step: &Step) -> Result<bool> {
        let Some(list) = UnfinishedSteps::of(step) else {
            return Ok(false);
        };
        let (steps, _) = self.read_steps_after(step.run_id, step.number).await?;
        Ok(list.given(&steps).names.is_empty())
    }
}
