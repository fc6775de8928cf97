//! The report of a trial that has failed.

use std::fmt;

use crate::engine::{Engine, JobState, Record};
use crate::store::Store;
use crate::worker::FailedAttempt;

const SHOWN_NOTES: usize = 40;

/// A trial that has failed. `Debug` prints the same sentences as `Display`.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// Name of the trial for [`Explorer::only`](super::Explorer::only), such as `death after the effect "charge" in step "pay" of job 1 in "checkouts"`.
    pub trial: String,
    /// Text of the error or panic of the check, or of whatever else has ended the trial.
    pub error: String,
    /// The attempts that failed in it, but for those of a worker that died.
    pub failures: Vec<FailedAttempt>,
    /// Sentences on the calls of mocks, and on the jobs, open waits and signals that were left.
    pub notes: Vec<String>,
}

impl Finding {
    pub(super) fn new(trial: String, error: &str) -> Self {
        Self {
            trial,
            error: error.replacen("the handler panicked", "a panic", 1),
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

/// Describes the work that is left in a store, as far as that can be read.
pub(super) async fn left_in<E: Engine>(store: &Store<E>) -> Vec<String> {
    let (mut export, mut records) = (store.export(), Vec::new());
    while let Ok(Some(page)) = export.next().await {
        records.extend(page);
    }
    let live_run = |record: &Record| match record {
        Record::Job(job) | Record::ExtendedJob(job) => job
            .run_id
            .filter(|_| !matches!(job.state, JobState::Dead | JobState::Done)),
        _ => None,
    };
    let live_runs = Vec::from_iter(records.iter().filter_map(live_run));
    Vec::from_iter(
        records
            .iter()
            .filter_map(|record| describe(record, &live_runs)),
    )
}

fn describe(record: &Record, live_runs: &[i64]) -> Option<String> {
    Some(match record {
        Record::Job(job) | Record::ExtendedJob(job) if job.state != JobState::Done => {
            format!(
                "job {} in {:?} is still there, {}",
                job.id, job.queue, job.state
            )
        }
        Record::Step(wait) if wait.ended_at.is_none() && live_runs.contains(&wait.run_id) => {
            format!(
                "run {} still waits at the {} {:?}, see `lasting`",
                wait.run_id, wait.kind, wait.name
            )
        }
        Record::Signal(signal) => {
            format!(
                "run {} has not consumed a signal {:?}",
                signal.run_id, signal.name
            )
        }
        _ => return None,
    })
}
