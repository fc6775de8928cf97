//! The timeline on a job's page, which answers "what happened?".
//!
//! Bars are SVG, because the content security policy forbids inline styles.

mod children;
mod summary;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use alkstore::engine::Workflows as _;
use alkstore::{Job, JobState, Step, StepKind};
use alkstore_diagnosis::children::{Excerpt, MAX_JOINS};
use alkstore_diagnosis::outages::Tries;
use alkstore_diagnosis::output::{duration, time};
use alkstore_diagnosis::sagas;
use alkstore_diagnosis::sagas::Compensation;
use alkstore_diagnosis::timeline::{self, Entry, Source, has_failed};
use alkstore_diagnosis::workflows::Workflow;
use maud::{Markup, html};

pub(super) use self::children::Children;
use super::page::job_link;
use super::value::Values;
use super::{Dashboard, restart};
use crate::Result;

/// Once this many children are listed, further joins only load theirs on request.
const MAX_CHILDREN: usize = 40;
/// Limits the page's size. Unlike steps, unconsumed signals aren't paginated.
const MAX_SIGNALS: usize = 50;

pub(super) struct Timeline<'a> {
    dashboard: &'a Dashboard,
    job: &'a Job,
    workflow: &'a Workflow,
    /// The positions of the steps on this page.
    shown: Range<usize>,
    /// When each of the workflow's steps began and ended.
    spans: Vec<Range<i64>>,
    entries: Vec<Entry>,
    /// By the position of their join.
    children: BTreeMap<usize, Children>,
}

impl<'a> Timeline<'a> {
    /// Reads the page of steps that ends with the `until`th, or else the latest.
    pub(super) async fn read(
        dashboard: &'a Dashboard,
        job: &'a Job,
        workflow: &'a Workflow,
        until: Option<usize>,
        now: i64,
    ) -> Result<Self> {
        let steps = &workflow.steps;
        let shown =
            timeline::window(until.map_or(steps.len(), |until| until.max(1).min(steps.len())));
        let spans = timeline::spans(job, steps, job.died_at.or(job.done_at).unwrap_or(now));
        let mut entries = timeline::of_steps(
            job,
            workflow,
            shown.clone(),
            MAX_SIGNALS,
            dashboard.opts.privacy,
        );
        if shown.end < steps.len() {
            entries.retain(|entry| entry.step.is_some() || entry.at <= spans[shown.end - 1].end);
        }
        // A step's last failed try is in the job's errors too.
        let last_try = |step: &Step| {
            Some(format!(
                "step {:?}, try {}: ",
                step.name,
                Tries::of(step)?.tries
            ))
        };
        let last_tries = Vec::from_iter(steps[shown.clone()].iter().filter_map(last_try));
        entries.retain(|entry| {
            entry.source != Source::Error
                || !last_tries
                    .iter()
                    .any(|start| entry.value.starts_with(start))
        });
        let mut joins =
            Vec::from_iter(shown.clone().filter(|index| steps[*index].fan_in.is_some()));
        joins.sort_by_key(|index| {
            Reverse((
                steps[*index].ended_at.is_none(),
                has_failed(&steps[*index]),
                *index,
            ))
        });
        let mut children = BTreeMap::new();
        for index in joins.into_iter().take(MAX_JOINS) {
            if children.values().map(Children::len).sum::<usize>() < MAX_CHILDREN {
                children.extend(
                    Children::read(dashboard, &steps[index], now)
                        .await?
                        .map(|join| (index, join)),
                );
            }
        }
        Ok(Self {
            dashboard,
            job,
            workflow,
            shown,
            spans,
            entries,
            children,
        })
    }

    pub(super) fn show(&self, values: &mut Values<'_>) -> Markup {
        let Self {
            job,
            workflow,
            shown,
            ..
        } = self;
        let spans = self.entries.iter().map(|entry| self.span(entry));
        let Some(axis) = spans.reduce(|all, one| all.start.min(one.start)..all.end.max(one.end))
        else {
            return html! {};
        };
        let (total, seconds) = (workflow.steps.len(), axis.end.saturating_sub(axis.start));
        let is_retrying =
            job.state == JobState::Pending && job.attempts > 0 && workflow.wait(job).is_none();
        let refuses_restarts = sagas::is_rolled_back(job) || sagas::is_in_doubt(job);
        html! {
            h2 { "Timeline" }
            (summary::show(job, &workflow.steps, &self.spans, shown, self.dashboard.opts.privacy))
            @if self.entries.iter().any(|entry| self.can_restart_from(entry)) {
                p { "A requeue reuses the values stored below. If one of them caused the failure, restart from its step instead." }
            }
            @if shown.len() < total { p.actions {
                "Steps " (shown.start + 1) " to " (shown.end) " of " (total) "."
                @if shown.start > 0 { a href=(page_link(job, shown.start, total)) { "Earlier steps" } }
                @if shown.end < total { a href=(page_link(job, total.min(shown.end + timeline::MAX_ROWS), total)) { "Later steps" } }
            } }
            div.timeline.card.flush {
                div.ruler.note {
                    span { "From " (time(axis.start)) }
                    div.axis { span { "0" } @if seconds > 1 { span { (span_of(seconds / 2)) } } span { (span_of(seconds.max(1))) } }
                }
                ol { @for entry in &self.entries { (self.row(entry, &axis, values)) } }
            }
            @if total > 0 { p.note {
                @for (class, label) in [("work", "step"), ("wait", "wait"), ("retrying", "retrying"), ("failed", "failed"), ("saga", "saga or signal")] {
                    span.key.(class) { (label) } " "
                }
                br;
                "Start times aren't stored, so each bar starts where the previous step ended. "
                "A bar therefore includes failed tries and time spent waiting for a worker, and steps that ran in parallel look shorter than they were."
            } }
            @for note in timeline::omitted_events(job, workflow, MAX_SIGNALS) { p.note { (note) } }
            @if self.offers_restarts() && is_retrying && total > 0 && !refuses_restarts {
                p.note { "You can restart from a step once the workflow is dead. “Run now” skips the wait for its next attempt." }
            }
        }
    }

    fn offers_restarts(&self) -> bool {
        self.dashboard.opts.allow_changes && self.dashboard.store.engine().has_runs()
    }

    fn can_restart_from(&self, entry: &Entry) -> bool {
        self.offers_restarts()
            && entry
                .step
                .is_some_and(|number| self.workflow.can_restart_from(self.job, number))
    }

    fn step(&self, entry: &Entry) -> Option<(usize, &'a Step)> {
        let index = entry.index.filter(|_| entry.step.is_some())?;
        Some((index, &self.workflow.steps[index]))
    }

    fn span(&self, entry: &Entry) -> Range<i64> {
        self.step(entry)
            .map_or(entry.at..entry.at, |(index, _)| self.spans[index].clone())
    }

    fn row(&self, entry: &Entry, axis: &Range<i64>, values: &mut Values<'_>) -> Markup {
        let (step, span) = (self.step(entry).map(|(_, step)| step), self.span(entry));
        let class = match (step.map(|step| step.kind), entry.source) {
            (Some(StepKind::Retry), _) if step.is_some_and(has_failed) => "retrying",
            (_, Source::Error) => "failed",
            _ if step.is_some_and(has_failed) => "failed",
            (_, Source::Unconsumed) | (Some(StepKind::Compensation | StepKind::Pivot), _) => "saga",
            (Some(StepKind::Step), _) => "work",
            _ => "wait",
        };
        let state = match &*entry.state {
            "ended" if step.is_some_and(|step| step.kind == StepKind::Step && has_failed(step)) => {
                "returned an error"
            }
            "ended" => "",
            state => state,
        };
        html! { li.(class) id=[entry.step.map(|number| format!("step-{number}"))] {
            div.what {
                @if let Some(number) = entry.step { span.note { (number) ". " } }
                strong { (values.text(&entry.name)) } " " span.note { (entry.kind) } " " span.state { (state) }
            }
            (bar(&span, axis))
            span.took { @if step.is_some() { (span_of(span.end.saturating_sub(span.start))) } }
            div.more {
                @if !self.dashboard.opts.privacy.hides() { (self.value(entry, values)) }
                @if let Some((index, step)) = self.step(entry).filter(|(_, step)| step.fan_in.is_some()) {
                    @if let Some(children) = self.children.get(&index) { (children.show(values, self.dashboard.opts.privacy)) }
                    @else { (values.on_request(&format!("children.{}", step.number), &html! { "Children" })) }
                }
            }
            @if let Some(number) = entry.step.filter(|_| self.can_restart_from(entry)) {
                a.restart href=(restart::preview_link(self.job, number)) { "Restart from here…" }
            }
        } }
    }

    fn value(&self, entry: &Entry, values: &mut Values<'_>) -> Markup {
        let (label, part, value) = match (self.step(entry), entry.index) {
            // The list of children says more than a join's counts, and has a call's result.
            (Some((index, step)), _)
                if step.fan_in.is_some()
                    && (self.children.contains_key(&index) || !timeline::has_call_result(step)) =>
            {
                return html! {};
            }
            (Some((_, step)), _) => (
                value_label(step),
                format!("step.{}", step.number),
                stored_value(step),
            ),
            (None, Some(index)) if entry.source == Source::Error => (
                None,
                format!("error.{index}"),
                entry.value.as_bytes().into(),
            ),
            (None, Some(index)) => {
                let signal = &self.workflow.signals[index];
                (
                    None,
                    format!("signal.{}", signal.number),
                    Cow::from(&signal.value),
                )
            }
            (None, None) => return html! {},
        };
        html! { @if !value.is_empty() && (label.is_some() || *value != *b"null") { div.labelled {
            @if let Some(label) = label { span.note { (values.text(&label)) } }
            (values.show(&part, &Excerpt::of(&value)))
        } } }
    }
}

/// Returns a step's value without the library's own fields.
pub(super) fn stored_value(step: &Step) -> Cow<'_, [u8]> {
    match (step.kind, Tries::of(step)) {
        (_, Some(last)) => last.error.into_bytes().into(),
        (StepKind::Compensation, _) => Compensation::of(step).payload.into_bytes().into(),
        (StepKind::Cancelled, _) => Cow::default(),
        _ => step.value.as_deref().unwrap_or_default().into(),
    }
}

fn value_label(step: &Step) -> Option<String> {
    if step.kind == StepKind::Compensation {
        return Some(format!("in {}", Compensation::of(step).queue_label()));
    }
    Tries::of(step).map(|last| {
        format!(
            "{} {}",
            if last.is_polling { "poll" } else { "try" },
            last.tries
        )
    })
}

fn bar(span: &Range<i64>, axis: &Range<i64>) -> Markup {
    const WIDTH: i64 = 1000;
    /// Keeps an instant visible.
    const MIN_WIDTH: i64 = 6;
    let seconds = axis.end.saturating_sub(axis.start).max(1);
    let x = |at: i64| {
        at.saturating_sub(axis.start)
            .saturating_mul(WIDTH - MIN_WIDTH)
            / seconds
    };
    html! { svg viewBox={ "0 0 " (WIDTH) " 1" } preserveAspectRatio="none" role="img" {
        title { (time(span.start)) @if !span.is_empty() { " to " (time(span.end)) } }
        rect x=(x(span.start)) width=(x(span.end) - x(span.start) + MIN_WIDTH) height="1" {}
    } }
}

/// Formats the difference of two times, which are whole seconds.
fn span_of(seconds: i64) -> String {
    if seconds == 0 {
        "<1 s".to_owned()
    } else {
        duration(seconds)
    }
}

/// Links to the page of steps that ends with the `until`th.
fn page_link(job: &Job, until: usize, total: usize) -> String {
    let link = job_link(job.id);
    if until < total {
        format!("{link}&until={until}")
    } else {
        link
    }
}
