//! A job's steps, waits, signals and errors, merged in order of time.

use alkstore::{Job, Step, StepKind};
use serde::de::IgnoredAny;

use crate::outages::{Tries, is_polling};
use crate::output::{time, truncate};
use crate::privacy::Privacy;
use crate::sagas::{self, Compensation};
use crate::workflows::Workflow;

/// Longest value in a table, in characters.
const MAX_CELL_CHARS: usize = 100;

/// A table shows at most this many of the latest steps, and this many of the oldest signals.
const MAX_ROWS: usize = 200;

/// What an entry describes. Times are whole seconds, so this order also breaks ties.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    FinishedStep,
    /// A point of no return that has begun. Unlike a wait, it has no deadline.
    OpenPivot,
    Error,
    OpenWait,
    Unconsumed,
}

pub struct Entry {
    pub at: i64,
    pub source: Source,
    /// The step's number.
    pub step: Option<i64>,
    pub name: String,
    pub kind: &'static str,
    pub state: String,
    pub value: String,
    /// The step's only child, which `value` names too.
    pub child: Option<i64>,
}

pub fn of(job: &Job, workflow: &Workflow, privacy: Privacy) -> Vec<Entry> {
    let mut entries = Vec::new();
    let earlier = workflow.steps.len().saturating_sub(MAX_ROWS);
    let mut previous = None;
    for step in &workflow.steps[earlier..] {
        // Steps stay in order even if one has no time, or the clock went backwards.
        previous = previous.max(step.ended_at.or(step.suspended_at));
        let child = workflow.only_children.get(&step.number).copied();
        entries.push(Entry {
            at: previous.unwrap_or(job.created_at),
            source: if step.ended_at.is_some() {
                Source::FinishedStep
            } else if step.kind == StepKind::Pivot {
                Source::OpenPivot
            } else {
                Source::OpenWait
            },
            step: Some(step.number),
            name: name(step),
            kind: if is_call(step, child) {
                "call"
            } else {
                original_kind(step).name()
            },
            state: state(job, step),
            value: match child {
                Some(id) if has_call_result(step) => format!("job {id}: {}", value(step, privacy)),
                Some(id) => format!("job {id}"),
                None => value(step, privacy),
            },
            child,
        });
    }
    entries.extend(job.errors.iter().map(|error| Entry {
        at: error.at,
        source: Source::Error,
        step: None,
        name: format!("attempt {}", error.attempt),
        kind: "error",
        state: match &error.worker {
            Some(worker) => format!("on {worker}"),
            None => String::new(),
        },
        value: privacy.text(&error.message).to_owned(),
        child: None,
    }));
    entries.extend(workflow.signals.iter().take(MAX_ROWS).map(|signal| Entry {
        at: signal.sent_at,
        source: Source::Unconsumed,
        step: None,
        name: format!("\"{}\"", signal.name),
        kind: "signal",
        state: "sent, not consumed".to_owned(),
        value: cell(&signal.value, privacy),
        child: None,
    }));
    entries.extend(workflow.cancel_requested_at.map(|at| {
        Entry {
            at,
            source: Source::Unconsumed,
            step: None,
            name: "cancellation".to_owned(),
            kind: "request",
            state: sagas::request_effect(job, &workflow.steps)
                .unwrap_or("pending until a wait receives it")
                .to_owned(),
            value: String::new(),
            child: None,
        }
    }));
    entries.sort_by_key(|entry| (entry.at, entry.source));
    entries
}

/// Says what the timeline may have left out.
pub fn omissions(job: &Job, workflow: &Workflow) -> Vec<String> {
    let notes = [
        (workflow.steps.len() > MAX_ROWS)
            .then(|| format!("Only the last {MAX_ROWS} steps are shown.")),
        (workflow.signals.len() > MAX_ROWS)
            .then(|| format!("Only the first {MAX_ROWS} unconsumed signals are shown.")),
        (job.errors.len() >= alkstore::JobError::MAX_ENTRIES)
            .then(|| "Only the first error and the last four are kept.".to_owned()),
    ];
    notes.into_iter().flatten().collect()
}

/// Summarizes a step's stored value.
pub fn value(step: &Step, privacy: Privacy) -> String {
    match (step.kind, step.fan_in) {
        (_, Some(id)) if !has_call_result(step) => format!("fan-in {id}"),
        (StepKind::Cancelled, None) => String::new(),
        (StepKind::Compensation, None) => {
            let job = Compensation::of(step);
            let payload = cell(job.payload.as_bytes(), privacy);
            format!("in {}: {payload}", job.queue_label())
        }
        (StepKind::Retry | StepKind::Failed, None) => match Tries::of(step) {
            Some(last) => {
                let what = if last.is_polling { "poll" } else { "try" };
                format!(
                    "{what} {}: {}",
                    last.tries,
                    cell(last.error.as_bytes(), privacy)
                )
            }
            None => String::new(),
        },
        _ => step
            .value
            .as_deref()
            .map(|value| cell(value, privacy))
            .unwrap_or_default(),
    }
}

/// Signal names are quoted, which reveals stray spaces when comparing two of them.
fn name(step: &Step) -> String {
    match original_kind(step) {
        StepKind::Signal => format!("\"{}\"", step.name),
        _ => step.name.clone(),
    }
}

pub fn cell(value: &[u8], privacy: Privacy) -> String {
    truncate(
        privacy.text(&String::from_utf8_lossy(value)),
        MAX_CELL_CHARS,
    )
}

fn state(job: &Job, step: &Step) -> String {
    let deadline = step.deadline.map(time).unwrap_or_default();
    match step.kind {
        StepKind::Retry if is_polling(step) => format!("not ready, next poll at {deadline}"),
        StepKind::Retry => format!("next try at {deadline}"),
        StepKind::Failed | StepKind::Cancelled => step.kind.to_string(),
        StepKind::Compensation if sagas::owes(job) => "owed".to_owned(),
        StepKind::Compensation if sagas::is_rolled_back(job) => {
            "enqueued by the rollback".to_owned()
        }
        StepKind::Compensation => "no longer owed".to_owned(),
        StepKind::Pivot if step.ended_at.is_some() => "succeeded".to_owned(),
        StepKind::Pivot if sagas::is_rolled_back(job) => "begun, then rolled back".to_owned(),
        StepKind::Pivot => "begun, may have taken effect".to_owned(),
        _ if step.ended_at.is_none() => format!("waiting until {deadline}"),
        StepKind::Signal if step.value.is_none() => "timed out".to_owned(),
        StepKind::Signal => "received".to_owned(),
        _ => "ended".to_owned(),
    }
}

/// Returns whether a step is a finished `call`, which stores a `Result`. A `join` stores its counts.
fn has_call_result(step: &Step) -> bool {
    step.kind == StepKind::Join
        && matches!(
            step.value_as::<Result<IgnoredAny, IgnoredAny>>(),
            Ok(Some(_))
        )
}

/// Until it has a result, we can't tell a `call` from a `join` of one child.
fn is_call(step: &Step, child: Option<i64>) -> bool {
    has_call_result(step) || (child.is_some() && step.ended_at.is_none())
}

/// Returns the kind that a step had before it failed or was cancelled.
fn original_kind(step: &Step) -> StepKind {
    match step.kind {
        StepKind::Retry | StepKind::Failed => StepKind::Step,
        StepKind::Cancelled => step.value_as().ok().flatten().unwrap_or(step.kind),
        kind => kind,
    }
}
