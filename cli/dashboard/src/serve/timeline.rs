//! The timeline and the list of children on a job's page.

use alkstore::engine::Operate as _;
use alkstore::{Job, JobState};
use maud::{Markup, html};

use super::page::{job_link, link};
use super::{Dashboard, restart};
use crate::children::Join;
use crate::output::time;
use crate::timeline::Source;
use crate::workflows::Workflow;
use crate::{fan_ins, label, sagas, timeline};

pub(super) fn show(dashboard: &Dashboard, job: &Job, workflow: &Workflow) -> Markup {
    let entries = timeline::of(job, workflow, dashboard.opts.privacy);
    if entries.is_empty() {
        return html! {};
    }
    let offers_restarts = dashboard.opts.allow_changes && dashboard.store.engine().has_repairs();
    let can_restart_from = |number: i64| offers_restarts && workflow.can_restart_from(job, number);
    let is_retrying =
        job.state == JobState::Pending && job.attempts > 0 && workflow.wait(job).is_none();
    let refuses_restarts = sagas::is_rolled_back(job) || sagas::is_in_doubt(job);
    html! {
        h2 { "Timeline" }
        @if entries.iter().filter_map(|entry| entry.step).any(can_restart_from) {
            p { "A requeue reuses the values stored below. If one of them caused the failure, restart from its step instead." }
        }
        ol.timeline { @for entry in &entries {
            li.failed[entry.source == Source::Error].open[entry.source == Source::OpenWait]
                .unconsumed[entry.source == Source::Unconsumed] {
                time.note { (time(entry.at)) }
                div {
                    @if let Some(number) = entry.step { (number) ". " }
                    strong { (entry.name) } " " span.note { (entry.kind) } " " span.state { (entry.state) }
                    @if !entry.value.is_empty() { div { code { (entry.value) } } }
                    @if let Some(child) = entry.child { div { a href=(job_link(child)) { "Show job " (child) } } }
                }
                @if let Some(number) = entry.step.filter(|number| can_restart_from(*number)) {
                    a href=(restart::preview_link(job, number)) { "Restart from here…" }
                }
            }
        } }
        @for note in timeline::omissions(job, workflow) { p.note { (note) } }
        @if offers_restarts && is_retrying && !workflow.steps.is_empty() && !refuses_restarts {
            p.note { "You can restart from a step once the workflow is dead. “Run now” skips the wait for its next attempt." }
        }
    }
}

pub(super) fn children(joins: &[Join]) -> Markup {
    html! {
        @if !joins.is_empty() { h2 { "Children" } }
        @for join in joins {
            @let queue = label::from_stored(&join.fan_in.member_queue);
            p.text {
                strong { (join.step) } " in " a href=(link("queue", &[("name", &queue)])) { (queue) }
                ": " (fan_ins::progress(&join.fan_in)) "."
            }
            p.actions {
                @for child in &join.children {
                    span { a href=(job_link(child.id)) { "Job " (child.id) } " " span.note { (child.state()) } }
                }
                @if (join.children.len() as u64) < join.fan_in.members.unsigned_abs() {
                    span.note { "Not all children are listed." }
                }
            }
        }
    }
}
