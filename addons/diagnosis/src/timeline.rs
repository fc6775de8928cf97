//! A job's steps, waits, signals and errors, merged in order of time.

use std::ops::Range;

use alkstore::{FanIn, Job, Step, StepKind};
use serde::de::IgnoredAny;

use crate::outages::{Tries, is_polling};
use crate::output::{time, truncate};
use crate::privacy::Privacy;
use crate::requests::Effect;
use crate::sagas::{self, Compensation};
use crate::workflows::Workflow;

/// Longest value in a table, in characters.
const MAX_CELL_CHARS: usize = 100;

/// A table shows at most this many of the latest steps, and this many of the oldest signals.
pub const MAX_ROWS: usize = 200;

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
    /// The position in the list of steps, errors or signals that `source` refers to.
    pub index: Option<usize>,
}

pub fn of(job: &Job, workflow: &Workflow, privacy: Privacy) -> Vec<Entry> {
    of_steps(
        job,
        workflow,
        window(workflow.steps.len()),
        MAX_ROWS,
        privacy,
    )
}

/// Returns the positions of the steps that fit into a table which ends before position `end`.
pub fn window(end: usize) -> Range<usize> {
    end.saturating_sub(MAX_ROWS)..end
}

/// Like [`of`], for the steps at these positions.
pub fn of_steps(
    job: &Job,
    workflow: &Workflow,
    positions: Range<usize>,
    max_signals: usize,
    privacy: Privacy,
) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut previous = None;
    for (index, step) in positions.clone().zip(&workflow.steps[positions]) {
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
            index: Some(index),
        });
    }
    entries.extend(job.errors.iter().enumerate().map(|(index, error)| Entry {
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
        index: Some(index),
    }));
    entries.extend(
        workflow
            .signals
            .iter()
            .take(max_signals)
            .enumerate()
            .map(|(index, signal)| Entry {
                at: signal.sent_at,
                source: Source::Unconsumed,
                step: None,
                name: format!("\"{}\"", signal.name),
                kind: "signal",
                state: "sent, not consumed".to_owned(),
                value: cell(&signal.value, privacy),
                index: Some(index),
            }),
    );
    entries.extend(workflow.cancel_requested_at.map(|at| {
        Entry {
            at,
            source: Source::Unconsumed,
            step: None,
            name: "cancellation".to_owned(),
            kind: "request",
            state: match Effect::on_saga(job, &workflow.steps) {
                // This request may be the reason.
                Some(Effect::TooLate) => "the workflow has been rolled back",
                Some(effect) => effect.text(),
                None => "pending until a wait receives it",
            }
            .to_owned(),
            value: String::new(),
            index: None,
        }
    }));
    entries.sort_by_key(|entry| (entry.at, entry.source));
    entries
}

/// Says what the timeline may have left out.
pub fn omissions(job: &Job, workflow: &Workflow) -> Vec<String> {
    let steps = (workflow.steps.len() > MAX_ROWS)
        .then(|| format!("Only the last {MAX_ROWS} steps are shown."));
    steps
        .into_iter()
        .chain(omitted_events(job, workflow, MAX_ROWS))
        .collect()
}

pub fn omitted_events(job: &Job, workflow: &Workflow, max_signals: usize) -> Vec<String> {
    let notes = [
        (workflow.signals.len() > max_signals)
            .then(|| format!("Only the first {max_signals} unconsumed signals are shown.")),
        (job.errors.len() >= alkstore::JobError::MAX_ENTRIES)
            .then(|| "Only the first error and the last four are kept.".to_owned()),
    ];
    notes.into_iter().flatten().collect()
}

/// Returns when each step began and ended. A wait that hasn't ended lasts until `now`.
///
/// Only the end is stored, so a step is taken to begin when the previous one ended.
pub fn spans(job: &Job, steps: &[Step], now: i64) -> Vec<Range<i64>> {
    let first = steps
        .first()
        .and_then(|step| step.ended_at.or(step.suspended_at));
    // A requeued job is younger than its workflow, and a continued one is older than its current steps.
    let is_continued = job.headers.get("alkstore-continuation").is_some();
    let mut previous = match first {
        Some(first) if is_continued || first < job.created_at => first,
        _ => job.created_at,
    };
    let span = |step: &Step| {
        let start = previous;
        previous = previous.max(step.ended_at.unwrap_or(previous));
        start..step.ended_at.unwrap_or(now).max(start)
    };
    steps.iter().map(span).collect()
}

/// Returns whether a step failed, timed out, lost a child, or stored an `Err` as its value.
pub fn has_failed(step: &Step) -> bool {
    match (step.kind, &step.value) {
        (StepKind::Failed, _) => true,
        (StepKind::Retry, _) => !is_polling(step),
        (StepKind::Signal | StepKind::Join, None) => step.ended_at.is_some(),
        (_, Some(value)) if value.starts_with(br#"{"Err":"#) => true,
        (StepKind::Join, Some(_)) => {
            matches!(step.value_as::<FanIn>(), Ok(Some(counts)) if counts.done < counts.members)
        }
        _ => false,
    }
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
    // A character has at most four bytes, and one more shows that the text goes on.
    let start = &value[..value.len().min(4 * MAX_CELL_CHARS + 1)];
    truncate(
        privacy.text(&String::from_utf8_lossy(start)),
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
pub fn has_call_result(step: &Step) -> bool {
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
