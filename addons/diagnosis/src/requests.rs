//! What a signal or a cancellation request has done, in the words of both tools.

use alkstore::engine::Workflows as _;
use alkstore::{BoxedEngine, BoxedStore, CancelOutcome, Job, JobState, Step, Workflow};
use serde::{Deserialize, Serialize};

use crate::{Result, sagas};

pub const SIGNAL_SENT: &str = "sent the signal";
pub const SIGNAL_STORED: &str =
    "stored the signal; the workflow is dead, so requeue or restart it next";
pub const SIGNAL_NOT_SENT: &str =
    "no matching unfinished job in this queue; the signal was not sent";
pub const NOTHING_TO_CANCEL: &str = "no matching live or dead job in this queue";

/// The effect of a cancellation request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    Cancelled,
    AtWait,
    AfterRequeue,
    RollsBack,
    RollsBackAfterRequeue,
    Ignored,
    TooLate,
}

impl Effect {
    /// Returns what a request would do to a saga, or `None` for other jobs.
    pub fn on_saga(job: &Job, steps: &[Step]) -> Option<Self> {
        Some(match job.state {
            _ if sagas::is_rolled_back(job) => Self::TooLate,
            _ if sagas::pivot(steps).is_some() => Self::Ignored,
            _ if !sagas::owes(job) => return None,
            JobState::Dead => Self::RollsBackAfterRequeue,
            _ => Self::RollsBack,
        })
    }

    /// Like [`Self::on_saga`], but reads the workflow.
    pub async fn foresee(
        store: &BoxedStore,
        workflow: &Workflow<BoxedEngine>,
    ) -> Result<Option<Self>> {
        if store.engine().has_runs()
            && let Some(job) = workflow.get().await?
        {
            return Ok(Self::on_saga(&job, &sagas::outline(store, &job).await?));
        }
        Ok(None)
    }

    /// Requests cancellation. Returns `None` if there is no such job.
    pub async fn request(
        store: &BoxedStore,
        workflow: &Workflow<BoxedEngine>,
    ) -> Result<Option<(CancelOutcome, Self)>> {
        let on_saga = Self::foresee(store, workflow).await?;
        let outcome = workflow.request_cancel().await?;
        let otherwise = match outcome {
            CancelOutcome::NotFound => return Ok(None),
            CancelOutcome::TooLate => return Ok(Some((outcome, Self::Ignored))),
            CancelOutcome::Cancelled => Self::Cancelled,
            CancelOutcome::Dead => Self::AfterRequeue,
            _ => Self::AtWait,
        };
        Ok(Some((outcome, on_saga.unwrap_or(otherwise))))
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled the job immediately, because it hadn't started any steps",
            Self::AtWait => {
                "a workflow sees the request at its current or next wait, if it has one; a job that has neither begun a step nor been sent a signal isn't retried"
            }
            Self::AfterRequeue => {
                "the job is dead; after a requeue, a workflow runs until its next wait, and a plain job is cancelled"
            }
            Self::RollsBack => "the request rolls the workflow back, which runs its compensations",
            Self::RollsBackAfterRequeue => {
                "the request rolls the workflow back after a requeue, which runs its compensations"
            }
            Self::Ignored => "the request is ignored, because the point of no return has begun",
            Self::TooLate => "the request has no effect, because the workflow was rolled back",
        }
    }
}
