//! Failure reports from the crash explorer.

use std::fmt;

use crate::engine::{Engine, Job, JobState, Record, StepKind};
use crate::queue::workflow::unfinished::UnfinishedSteps;
use crate::saga::rules::SagaState;
use crate::store::Store;
use crate::worker::FailedAttempt;

const SHOWN_NOTES: usize = 40;

/// How the worker begins the error of an attempt that panicked.
const PANICKED: &str = "the handler panicked";

/// A report of a failed crash explorer trial. `Debug` prints the same text as `Display`.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The trial's name, such as
    /// `death after the effect "charge" in step "pay" of job 1 in "checkouts"`. Pass it to
    /// [`Explorer::only`](super::Explorer::only) to replay the trial.
    pub trial: String,
    /// The error or panic message from your check, or from whatever else ended the trial.
    pub error: String,
    /// The attempts that failed during the trial, excluding those made by a crashed worker.
    pub failures: Vec<FailedAttempt>,
    /// Descriptions of the mock calls, and of any remaining jobs, unfinished waits and unconsumed
    /// signals.
    pub notes: Vec<String>,
}

impl Finding {
    pub(super) fn new(trial: String, error: &str) -> Self {
        Self {
            trial,
            error: error.replacen(PANICKED, "a panic", 1),
            failures: Vec::new(),
            notes: Vec::new(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "with {}: {}", self.trial, self.error)?;
        for failure in &self.failures {
            writeln!(f, "  {failure}")?;
        }
        for note in self.notes.iter().take(SHOWN_NOTES) {
            writeln!(f, "  {note}")?;
        }
        if self.notes.len() > SHOWN_NOTES {
            writeln!(f, "  and {} more `notes`", self.notes.len() - SHOWN_NOTES)?;
        }
        write!(f, "replay it alone with `.only({:?})`", self.trial)
    }
}

impl fmt::Debug for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Finding {}

/// Describes the store's unfinished work. If a read fails, reports what was read so far.
pub(super) async fn describe_leftovers<E: Engine>(store: &Store<E>) -> Vec<String> {
    let mut export = store.export();
    let mut records = Vec::new();
    while let Ok(Some(page)) = export.next().await {
        records.extend(page);
    }
    let live_run = |record: &Record| match record {
        Record::Job(job) | Record::ExtendedJob(job) => job
            .run_id
            .filter(|_| job.state != JobState::Dead && !job.state.is_kept()),
        _ => None,
    };
    let live_runs = Vec::from_iter(records.iter().filter_map(live_run));
    Vec::from_iter(
        records
            .iter()
            .filter_map(|record| describe(record, &live_runs)),
    )
}

fn describe_saga_role(job: &Job) -> String {
    let role = match (job.saga_state(), job.compensates()) {
        (Some(SagaState::Owing), _) => "it owes compensations",
        (Some(SagaState::InDoubt), _) => "its point of no return is in doubt",
        (Some(SagaState::RolledBack), _) => "it was rolled back",
        (None, Some(workflow)) => return format!(" (it compensates workflow {workflow})"),
        (None, None) => return String::new(),
    };
    format!(" ({role})")
}

fn describe(record: &Record, live_runs: &[i64]) -> Option<String> {
    Some(match record {
        Record::Job(job) | Record::ExtendedJob(job) if !job.state.is_kept() => {
            let role = describe_saga_role(job);
            format!(
                "job {} in {:?} is still {}{role}",
                job.id, job.queue, job.state
            )
        }
        // A pivot doesn't wait for anything, so a longer trial wouldn't help.
        Record::Step(step) if step.kind == StepKind::Pivot => return None,
        Record::Step(step) if step.number == UnfinishedSteps::NUMBER => return None,
        Record::Step(wait) if wait.ended_at.is_none() && live_runs.contains(&wait.run_id) => {
            format!(
                "workflow {} is still waiting at the {} {:?}, see `lasting`",
                wait.run_id, wait.kind, wait.name
            )
        }
        Record::Signal(request) if request.number < 0 => format!(
            "workflow {} has not seen a cancellation request",
            request.run_id
        ),
        Record::Signal(signal) => {
            format!(
                "workflow {} has not consumed a signal {:?}",
                signal.run_id, signal.name
            )
        }
        _ => return None,
    })
}
