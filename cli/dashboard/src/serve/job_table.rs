//! The table of jobs on list pages.

use alkstore::{Job, JobState, Step};
use maud::{Markup, html};

use super::job::action_form;
use super::page::{job_link, text};
use super::{Dashboard, run_now};
use crate::output::{duration, now, time};
use crate::sagas::Saga;
use crate::workflows::Workflow;
use crate::{jobs, waits};

/// Renders redacted jobs with their waits and sagas. Rows only get buttons if the queue's label is given.
pub(super) fn show(
    dashboard: &Dashboard,
    queue: Option<&str>,
    jobs: &[Job],
    waits: &[Option<Step>],
    sagas: &[Saga],
) -> Markup {
    let Some(first) = jobs.first() else {
        return html! {};
    };
    let now = now();
    let detail = match first.state {
        JobState::Dead => "Died",
        JobState::Done => "Done",
        JobState::Cancelled => "Cancelled",
        JobState::Processing => "Worker",
        _ => "Ready",
    };
    let is_finished = matches!(first.state, JobState::Done | JobState::Cancelled);
    let queue = queue.filter(|_| dashboard.opts.allow_changes && !is_finished);
    let has_payloads = !dashboard.opts.privacy.hides();
    let has_keys = has_payloads && jobs.iter().any(|job| job.unique_key.is_some());
    let has_waits = waits.iter().any(Option::is_some);
    let is_in_saga = |job: &Job| job.saga_state().is_some() || job.compensates().is_some();
    let has_sagas = jobs.iter().any(is_in_saga);
    let has_groups = jobs.iter().any(|job| job.group.is_some());
    let has_progress = jobs.iter().any(|job| job.progress.is_some());
    let has_errors = jobs.iter().any(|job| job.last_error.is_some());
    let cell = |value: Option<&str>| html! { td { (text(value.unwrap_or("–"))) } };
    html! { div.scroll { table {
        thead { tr {
            th.number scope="col" { "Id" }
            @if has_keys { th scope="col" { "Key" } }
            @if has_waits { th scope="col" { "Waits for" } }
            @if has_sagas { th scope="col" { "Saga" } }
            th.number scope="col" { "Attempts" }
            th scope="col" { (detail) }
            @if has_payloads { th scope="col" { "Payload" } }
            @if has_groups { th scope="col" { "Group" } }
            @if has_progress { th scope="col" { "Progress" } }
            @if has_errors { th scope="col" { "Last error" } }
            @if queue.is_some() { th scope="col" { span.hidden { "Change" } } }
        } }
        tbody { @for ((job, wait), saga) in jobs.iter().zip(waits).zip(sagas) { tr {
            @let wait = wait.as_ref();
            td.number { a href=(job_link(job.id)) { (job.id) } }
            @if has_keys { (cell(job.unique_key.as_deref())) }
            @if has_waits { td { (wait.map_or("–".to_owned(), |wait| waits::describe(wait, now))) } }
            @if has_sagas { td {
                @if let Some(summary) = saga.summary(job) { div { (text(&summary)) } }
                @if let Some(id) = job.compensates() { "undoes " a href=(job_link(id)) { "workflow " (id) } }
                @if !is_in_saga(job) { "–" }
            } }
            td.number { (job.attempts) " of " (job.max_attempts) }
            td { (when(job, wait, now)) }
            @if has_payloads { td { code { (text(&String::from_utf8_lossy(&job.payload))) } } }
            @if has_groups { (cell(job.group.as_deref())) }
            @if has_progress { (cell(jobs::progress(job).as_deref())) }
            @if has_errors { (cell(job.last_error.as_deref())) }
            @if let Some(queue) = queue { td { div.buttons {
                (run_now::form(dashboard, queue, job, wait))
                // Deleting is rarely the right fix for a workflow, and its page has better ones.
                @if job.run_id.is_some() && job.state != JobState::Dead {
                    a href=(job_link(job.id)) aria-label={ "Open job " (job.id) } { "Open" }
                } @else {
                    (action_form(queue, job, &Workflow::default()))
                }
            } } }
        } } }
    } } }
}

fn when(job: &Job, wait: Option<&Step>, now: i64) -> Markup {
    let ago = |second: i64| format!("{} ago", duration(now.saturating_sub(second).max(0)));
    match (job.died_at.or(job.done_at), job.claim_expires_at) {
        (Some(ended), _) => html! { time datetime=(time(ended)) { (ago(ended)) } },
        (None, Some(until)) => {
            let left = until.saturating_sub(now);
            let left = if left < 0 {
                "lease expired".to_owned()
            } else {
                format!("{} left", duration(left))
            };
            html! { (job.worker_id.as_deref().unwrap_or_default()) ", " (left) }
        }
        _ if job.state == JobState::Waiting && job.fan_in.is_some() => {
            html! { "after its members" }
        }
        _ if job.run_at <= now => html! { time datetime=(time(job.run_at)) { (ago(job.run_at)) } },
        _ => {
            html! { time datetime=(time(job.run_at)) { (waits::due_in(job, wait, now)) } }
        }
    }
}
