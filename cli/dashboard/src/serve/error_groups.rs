//! A queue's dead or retrying jobs by error, with links to the bulk repairs that fit them.

use alkstore::engine::Operate as _;
use maud::{Markup, html};

use super::Dashboard;
use super::bulk::{preview_link, title};
use super::page::{job_link, text};
use crate::bulk::Action;
use crate::outages::{ErrorGroup, Groups};
use crate::output::{duration, truncate};

pub(super) const REQUEUE_REPLAYS: &str = "A requeue only replays a step's stored failure: the step isn't tried again. \
     Once the cause is fixed, restart from the failed step instead, which doesn't repeat earlier steps.";

/// Long enough to reach the cause at the end of a chain of errors.
const MAX_ERROR_CHARS: usize = 300;

fn can_repair(dashboard: &Dashboard) -> bool {
    dashboard.opts.allow_changes && dashboard.store.engine().has_repairs()
}

pub(super) fn retrying(dashboard: &Dashboard, queue: &str, groups: &Groups, now: i64) -> Markup {
    let repairs = |_: &ErrorGroup| Vec::from_iter(can_repair(dashboard).then_some(Action::RunNow));
    html! { @if !groups.groups.is_empty() {
        div.notice {
            p { "These jobs have failed, and will try again by themselves after a backoff. Once the cause is fixed, you can skip the wait." }
            @if can_repair(dashboard) {
                a.button.primary href=(preview_link(queue, Action::RunNow, None)) { "Run all now…" }
            }
        }
        (table(dashboard, queue, groups, now, repairs))
    } }
}

pub(super) fn dead(dashboard: &Dashboard, queue: &str, groups: &Groups, now: i64) -> Markup {
    let repairs = |group: &ErrorGroup| {
        let restart = (group.step.is_some() && can_repair(dashboard)).then_some(Action::Restart);
        let requeue = dashboard.opts.allow_changes.then_some(Action::Requeue);
        Vec::from_iter(restart.into_iter().chain(requeue))
    };
    table(dashboard, queue, groups, now, repairs)
}

/// Warns against a requeue if workflows died of a failed step. Offers to restart those in `queue`, if given.
pub(super) fn failed_steps(dashboard: &Dashboard, queue: Option<&str>, dead: &Groups) -> Markup {
    html! { @if dead.groups.iter().any(|group| group.step.is_some()) {
        div.notice {
            p { strong { "Workflows in this queue died of a failed step." } " " (REQUEUE_REPLAYS) }
            @if let Some(queue) = queue.filter(|_| can_repair(dashboard)) {
                a.button.primary href=(preview_link(queue, Action::Restart, None)) { (title(Action::Restart)) "…" }
            }
        }
    } }
}

fn table(
    dashboard: &Dashboard,
    queue: &str,
    groups: &Groups,
    now: i64,
    repairs: impl Fn(&ErrorGroup) -> Vec<Action>,
) -> Markup {
    // A group's id is a hash of its error, so it could confirm a guess about hidden data.
    if dashboard.opts.privacy.hides() || groups.groups.is_empty() {
        return html! {};
    }
    let has_steps = groups.groups.iter().any(|group| group.step.is_some());
    let grouped: u64 = groups.groups.iter().map(|group| group.count).sum();
    html! { section.groups aria-label="Errors" {
        div.scroll { table {
            thead { tr {
                th.number scope="col" { "Jobs" }
                th scope="col" { "Error, for example" }
                @if has_steps { th scope="col" { "Step" } }
                th scope="col" { "First seen" }
                @if dashboard.opts.allow_changes { th scope="col" { span.hidden { "Change" } } }
            } }
            tbody { @for group in &groups.groups { tr {
                td.number { (group.count) @if groups.total.is_more { "+" } }
                td { a.text href=(job_link(group.job)) { (truncate(&group.example, MAX_ERROR_CHARS)) } }
                @if has_steps { td { (text(group.shared_step().unwrap_or("–"))) } }
                td { (duration(now.saturating_sub(group.since).max(0))) " ago" }
                @if dashboard.opts.allow_changes { td { div.buttons { @for repair in repairs(group) {
                    a.button href=(preview_link(queue, repair, Some(group.id))) { (title(repair)) "…" }
                } } } }
            } } }
        } }
        @if groups.total.is_more { p.note { "Not all jobs were examined, so there may be other errors. A repair covers all the jobs with its error." } }
        @if grouped < groups.total.at_least { p.note { "Jobs with rarer errors: " (groups.total.at_least - grouped) "." } }
    } }
}
