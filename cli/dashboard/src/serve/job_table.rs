//! The table of jobs on list pages.

use alkstore::{Job, JobState, Step};
use maud::{Markup, html};

use super::list_query::ListQuery;
use super::page::{job_link, text};
use super::{Dashboard, run_now};
use crate::outages::{Failing, Retrying};
use crate::output::{self, duration, time, truncate};
use crate::sagas::{self, Saga};
use crate::{jobs, waits};

const MAX_ERROR_CHARS: usize = 2000;

/// Redacted jobs, and for each of them its wait and its saga.
pub(super) struct JobTable {
    jobs: Vec<Job>,
    waits: Vec<Option<Step>>,
    sagas: Vec<Saga>,
    /// Why each job is backing off. Empty unless this is a list of retrying jobs.
    failing: Vec<Failing>,
    /// What a row's "Requeue" button asks the user to confirm.
    pub(super) requeue_warning: Option<&'static str>,
}

impl JobTable {
    pub(super) async fn read(dashboard: &Dashboard, jobs: Vec<Job>) -> alkstore::Result<Self> {
        let privacy = dashboard.opts.privacy;
        let jobs = Vec::from_iter(jobs.into_iter().map(|job| privacy.job(job)));
        let mut waits = dashboard.store.waits(&jobs).await?;
        if privacy.hides() {
            // A retry's value holds its error.
            for wait in waits.iter_mut().flatten() {
                wait.value = None;
            }
        }
        let sagas = Saga::of_all(&dashboard.store, &jobs).await?;
        Ok(Self {
            jobs,
            waits,
            sagas,
            failing: Vec::new(),
            requeue_warning: None,
        })
    }

    pub(super) async fn retrying(
        dashboard: &Dashboard,
        retrying: Vec<Retrying>,
    ) -> alkstore::Result<Self> {
        let (mut jobs, mut failing) = (Vec::new(), Vec::new());
        for one in retrying {
            let error = truncate(
                dashboard.opts.privacy.text(&one.failing.error),
                MAX_ERROR_CHARS,
            );
            jobs.push(output::preview(one.job));
            failing.push(Failing {
                error,
                ..one.failing
            });
        }
        let table = Self::read(dashboard, jobs).await?;
        Ok(Self { failing, ..table })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the error to show in a row. A failing step's error is in its wait, not in the job.
    fn error(&self, index: usize) -> Option<String> {
        let job = &self.jobs[index];
        let of_step = || Failing::of(job, Some(self.waits[index].as_ref()?));
        match self.failing.get(index).cloned().or_else(of_step) {
            Some(failing) => Some(truncate(&failing.error, MAX_ERROR_CHARS)),
            None => job.last_error.clone(),
        }
    }

    /// Rows only get buttons if `list`, the page that they return to, is given.
    pub(super) fn show(&self, dashboard: &Dashboard, list: Option<&ListQuery>, now: i64) -> Markup {
        let Self {
            jobs,
            waits,
            sagas,
            failing,
            requeue_warning,
        } = self;
        let Some(first) = jobs.first() else {
            return html! {};
        };
        let is_retrying = !failing.is_empty();
        let detail = match first.state {
            _ if is_retrying => "Next try",
            JobState::Dead => "Died",
            JobState::Done => "Done",
            JobState::Cancelled => "Cancelled",
            JobState::Processing => "Worker",
            _ => "Ready",
        };
        let is_finished = matches!(first.state, JobState::Done | JobState::Cancelled);
        let list = list.filter(|_| dashboard.opts.allow_changes && !is_finished);
        let has_payloads = !dashboard.opts.privacy.hides();
        let has_keys = has_payloads && jobs.iter().any(|job| job.unique_key.is_some());
        let has_steps = failing.iter().any(|one| one.step.is_some());
        let has_waits = !is_retrying && waits.iter().any(Option::is_some);
        let is_in_saga = |job: &Job| job.saga_state().is_some() || job.compensates().is_some();
        let has_sagas = jobs.iter().any(is_in_saga);
        let has_groups = jobs.iter().any(|job| job.group.is_some());
        let has_progress = jobs.iter().any(|job| job.progress.is_some());
        let errors = Vec::from_iter((0..jobs.len()).map(|index| self.error(index)));
        let has_errors = errors.iter().any(Option::is_some);
        let cell = |value: Option<&str>| html! { td { (text(value.unwrap_or("–"))) } };
        html! { div.scroll { table {
            thead { tr {
                th.number scope="col" { "Id" }
                @if has_keys { th scope="col" { "Key" } }
                @if has_waits { th scope="col" { "Waits for" } }
                @if has_sagas { th scope="col" { "Saga" } }
                @if has_steps { th scope="col" { "Step" } }
                @if is_retrying { th.number scope="col" { "Tries" } th scope="col" { "Failing for" } }
                @else { th.number scope="col" { "Attempts" } }
                th scope="col" { (detail) }
                @if has_payloads { th scope="col" { "Payload" } }
                @if has_groups { th scope="col" { "Group" } }
                @if has_progress { th scope="col" { "Progress" } }
                @if has_errors { th scope="col" { "Last error" } }
                @if list.is_some() { th scope="col" { span.hidden { "Change" } } }
            } }
            tbody { @for (index, ((job, wait), saga)) in jobs.iter().zip(waits).zip(sagas).enumerate() { tr {
                @let wait = wait.as_ref();
                @let failing = failing.get(index);
                td.number { a href=(job_link(job.id)) { (job.id) } }
                @if has_keys { (cell(job.unique_key.as_deref())) }
                @if has_waits { td { (wait.map_or("–".to_owned(), |wait| waits::describe(wait, now))) } }
                @if has_sagas { td {
                    @if let Some(summary) = saga.summary(job) { div { (text(&summary)) } }
                    @if let Some(id) = job.compensates() { "undoes " a href=(job_link(id)) { "workflow " (id) } }
                    @if !is_in_saga(job) { "–" }
                } }
                @if let Some(failing) = failing {
                    @if has_steps { (cell(failing.step.as_deref())) }
                    td.number { (failing.tries) }
                    td { (duration(now.saturating_sub(failing.since).max(0))) }
                } @else {
                    td.number { (job.attempts) " of " (job.max_attempts) }
                }
                td { (when(job, wait, now)) }
                @if has_payloads { td { code { (text(&String::from_utf8_lossy(&job.payload))) } } }
                @if has_groups { (cell(job.group.as_deref())) }
                @if has_progress { (cell(jobs::progress(job).as_deref())) }
                @if has_errors { (cell(errors[index].as_deref())) }
                @if let Some(list) = list { td { div.buttons {
                    (run_now::row_form(dashboard, list, job, wait, now))
                    (action(list, job, *requeue_warning))
                } } }
            } } }
        } } }
    }
}

/// Renders a row's main button, which returns to `list`.
fn action(list: &ListQuery, job: &Job, requeue_warning: Option<&str>) -> Markup {
    let (route, label, question) = match job.state {
        JobState::Dead if sagas::is_rolled_back(job) => (
            "purge",
            "Delete",
            Some("Permanently delete this workflow? Its compensations aren't affected."),
        ),
        JobState::Dead => ("requeue", "Requeue", requeue_warning),
        // Deleting is rarely the right fix for a workflow, and its page has better ones.
        _ if job.run_id.is_some() || sagas::owes(job) => {
            return html! { a href=(job_link(job.id)) aria-label={ "Open job " (job.id) } { "Open" } };
        }
        _ if job.compensates().is_some() => (
            "cancel",
            "Cancel",
            Some("Permanently delete this compensation? You must then undo its effect yourself."),
        ),
        _ => (
            "cancel",
            "Cancel",
            Some("Cancel and permanently delete this job?"),
        ),
    };
    html! { form method="post" action=(route) {
        input type="hidden" name="queue" value=(list.name);
        input type="hidden" name="id" value=(job.id);
        (list.back_field())
        button.danger[question.is_some()] type="submit" data-confirm=[question]
            aria-label={ (label) " job " (job.id) } { (label) }
    } }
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
