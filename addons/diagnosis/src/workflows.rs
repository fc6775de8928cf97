//! A workflow's stored state.

use std::collections::BTreeMap;

use alkstore::engine::Workflows as _;
use alkstore::{BoxedStore, Job, JobState, Signal, Step, StepKind};
use serde::Serialize;

use crate::output::time;
use crate::{Result, children, label, outages, repair, sagas};

/// A job's workflow state. Empty for ordinary jobs.
#[derive(Default, Serialize)]
pub struct Workflow {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub signals: Vec<Signal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancel_requested_at: Option<i64>,
    /// The children of the latest joins that have only one, by step number.
    #[serde(skip)]
    pub only_children: BTreeMap<i64, i64>,
}

impl Workflow {
    /// Reads the state of a job whose `queue` is a label.
    pub async fn of(store: &BoxedStore, job: &Job) -> Result<Self> {
        let cancel_requested_at = if store.engine().has_runs() {
            let workflow = label::queue(store, &job.queue)?.workflow(job.id);
            workflow.cancel_requested_at().await?
        } else {
            None
        };
        let steps = store.steps(job).await?;
        Ok(Self {
            cancel_requested_at,
            only_children: children::only_children(store, &steps).await?,
            steps,
            signals: store.signals(job).await?,
        })
    }

    /// Returns `true` if a requeue is the only visible reason for the job's `run_id`.
    /// `Job::is_plain_requeue` won't do, because it isn't set on done or cancelled jobs.
    pub fn is_plain_requeue(&self, job: &Job) -> bool {
        job.run_id.is_some_and(|id| id != job.id)
            && self.steps.is_empty()
            && self.signals.is_empty()
    }

    /// Changes whenever the workflow gets or consumes a signal, or is requeued.
    pub fn version(&self, job: &Job) -> String {
        let consumed = self
            .steps
            .iter()
            .rfind(|step| repair::has_consumed_signal(step));
        let consumed = consumed.map_or(0, |step| step.number);
        let last = self.signals.last().map_or(0, |signal| signal.number);
        format!("{}.{consumed}.{}.{last}", job.id, self.signals.len())
    }

    /// Returns whether to offer a restart from the step with this number.
    pub fn can_restart_from(&self, job: &Job, number: i64) -> bool {
        let is_repeatable =
            |step: &Step| step.number == number && step.kind != StepKind::Compensation;
        job.state == JobState::Dead
            && !sagas::is_rolled_back(job)
            && sagas::pivot(&self.steps).is_none_or(|pivot| pivot.number < number)
            && self.steps.iter().any(is_repeatable)
    }

    /// Returns the step that the job is suspended at.
    pub fn wait(&self, job: &Job) -> Option<&Step> {
        let wait = self.steps.iter().find(|step| step.suspends(job))?;
        Some(outages::most_telling(wait, &self.steps))
    }

    /// Returns the name of the signal that the job is suspended for, if any.
    pub fn awaited_signal(&self, job: &Job) -> Option<&str> {
        let wait = self.wait(job)?;
        (wait.kind == StepKind::Signal).then_some(&wait.name)
    }

    /// Describes what the job is waiting for, if it is suspended.
    pub fn waits_for(&self, job: &Job, now: i64) -> Option<String> {
        let wait = self.wait(job)?;
        if job.state == JobState::Waiting && job.run_at <= now {
            return Some("room in its group".to_owned());
        }
        let name = &wait.name;
        let until = time(wait.deadline?);
        Some(match wait.kind {
            StepKind::Signal => format!("the signal \"{name}\", until {until}"),
            StepKind::Join => format!("the jobs of \"{name}\", until {until}"),
            StepKind::Retry if outages::is_polling(wait) => {
                format!("the next poll of \"{name}\" at {until}")
            }
            StepKind::Retry => format!("the next try of \"{name}\" at {until}"),
            _ => format!("the end of the sleep \"{name}\" at {until}"),
        })
    }
}
