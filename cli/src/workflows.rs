//! Display of workflow steps, and the `signal` command.

use alkstore::{BoxedStore, Job, JobState, Signal, Step, StepKind};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::arguments::NewSignal;
use crate::output::{Output, now, table, time, truncate};
use crate::privacy::Privacy;
use crate::{NOT_FOUND, Result, SUCCESS, label, produce};

/// Longest value in a table, in characters.
const MAX_CELL_CHARS: usize = 100;
/// A table shows at most this many of the latest steps, and this many of the oldest signals.
const MAX_ROWS: usize = 200;

pub(crate) const SIGNAL_NOT_SENT: &str =
    "no matching unfinished job in this queue; the signal was not sent";

pub(crate) const HEADINGS: [&str; 5] = ["step", "name", "kind", "state", "value"];

/// A job's workflow state. Empty for ordinary jobs.
#[derive(Default, Serialize)]
pub(crate) struct Workflow {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<Step>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    signals: Vec<Signal>,
}

/// The value of a step whose kind is `Retry` or `Failed`.
#[derive(Deserialize)]
struct FailedTries {
    tries: i64,
    error: String,
}

impl Workflow {
    pub(crate) async fn of(store: &BoxedStore, job: &Job) -> alkstore::Result<Self> {
        Ok(Self {
            steps: store.steps(job).await?,
            signals: store.signals(job).await?,
        })
    }

    /// Returns `true` if a requeue is the only visible reason for the job's `run_id`.
    /// `Job::is_plain_requeue` won't do, because it isn't set on done or cancelled jobs.
    pub(crate) fn is_plain_requeue(&self, job: &Job) -> bool {
        job.run_id.is_some_and(|id| id != job.id)
            && self.steps.is_empty()
            && self.signals.is_empty()
    }

    /// Returns the name of the signal that the job is suspended for, if any.
    pub(crate) fn awaited_signal(&self, job: &Job) -> Option<&str> {
        let wait = self.steps.iter().find(|step| step.suspends(job))?;
        (wait.kind == StepKind::Signal).then_some(&wait.name)
    }

    /// Describes what the job is waiting for, if it is suspended.
    pub(crate) fn waits_for(&self, job: &Job) -> Option<String> {
        let wait = self.steps.iter().find(|step| step.suspends(job))?;
        if job.state == JobState::Waiting && job.run_at <= now() {
            return Some("room in its group".to_owned());
        }
        let name = &wait.name;
        let until = time(wait.deadline?);
        Some(match wait.kind {
            StepKind::Signal => format!("the signal \"{name}\", until {until}"),
            StepKind::Join => format!("the jobs of \"{name}\", until {until}"),
            StepKind::Retry => format!("the next try of \"{name}\" at {until}"),
            _ => format!("the end of the sleep \"{name}\" at {until}"),
        })
    }

    /// Returns table rows matching [`HEADINGS`]: the steps, followed by any unconsumed signals.
    pub(crate) fn rows(&self, privacy: Privacy) -> Vec<[String; 5]> {
        let text = |value: &[u8]| {
            truncate(
                privacy.text(&String::from_utf8_lossy(value)),
                MAX_CELL_CHARS,
            )
        };
        let earlier = self.steps.len().saturating_sub(MAX_ROWS);
        let steps = self.steps[earlier..].iter().map(|step| {
            let value = match (step.kind, step.fan_in) {
                (_, Some(id)) => format!("fan-in {id}"),
                (StepKind::Cancelled, None) => String::new(),
                (StepKind::Retry | StepKind::Failed, None) => match step.value_as() {
                    Ok(Some(FailedTries { tries, error })) => {
                        format!("try {tries}: {}", text(error.as_bytes()))
                    }
                    _ => String::new(),
                },
                _ => step.value.as_deref().map(text).unwrap_or_default(),
            };
            [
                step.number.to_string(),
                step.name.clone(),
                original_kind(step).to_string(),
                state(step),
                value,
            ]
        });
        let signals = self.signals.iter().take(MAX_ROWS).map(|signal| {
            let state = format!("sent {}, not consumed", time(signal.sent_at));
            [
                String::new(),
                signal.name.clone(),
                StepKind::Signal.to_string(),
                state,
                text(&signal.value),
            ]
        });
        steps.chain(signals).collect()
    }

    /// Formats the workflow section of `alkstore job`.
    pub(crate) fn show(&self, job: &Job) -> String {
        let waits_for = self
            .waits_for(job)
            .map(|wait| format!("\n{:<14} {}", "waits for", crate::output::escape(&wait)));
        let rows = self.rows(Privacy::Shown);
        let rows = (!rows.is_empty()).then(|| format!("\n\n{}", table(HEADINGS, &[0], rows, "")));
        waits_for.into_iter().chain(rows).collect()
    }
}

/// Returns the kind that a step had before it failed or was cancelled.
fn original_kind(step: &Step) -> StepKind {
    match step.kind {
        StepKind::Retry | StepKind::Failed => StepKind::Step,
        StepKind::Cancelled => step.value_as().ok().flatten().unwrap_or(step.kind),
        kind => kind,
    }
}

fn state(step: &Step) -> String {
    let label = match step.kind {
        StepKind::Retry => "next try at",
        StepKind::Failed => "failed",
        StepKind::Cancelled => "cancelled",
        _ if step.ended_at.is_none() => "waiting until",
        StepKind::Signal if step.value.is_none() => "timed out",
        _ => "ended",
    };
    let at = step.ended_at.or(step.deadline);
    format!("{label} {}", at.map(time).unwrap_or_default())
}

pub(crate) async fn signal(store: &BoxedStore, new: &NewSignal, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &new.queue)?;
    let value = produce::argument(&new.value)?;
    let is_sent = match (&new.workflow.key, new.workflow.id) {
        (Some(key), _) => queue.signal_unique(key, &new.name, &value).await?,
        (None, id) => queue.signal(id.unwrap_or(0), &new.name, &value).await?,
    };
    if !is_sent {
        eprintln!("alkstore: {SIGNAL_NOT_SENT}");
        return Ok(NOT_FOUND);
    }
    output.print(&json!({ "sent": true }), || "sent the signal".to_owned())?;
    Ok(SUCCESS)
}
