//! A job's buttons. Repairs come after the explanation, and deletions at the end of the page.

use alkstore::{Job, JobState};
use alkstore_diagnosis::sagas;
use alkstore_diagnosis::workflows::Workflow;
use maud::{Markup, html};

use crate::serve::{Dashboard, run_now, workflow};

pub(super) struct Controls<'a> {
    pub(super) dashboard: &'a Dashboard,
    pub(super) job: &'a Job,
    pub(super) workflow: &'a Workflow,
    /// What "Requeue" asks the user to confirm.
    pub(super) requeue_warning: Option<&'static str>,
}

impl Controls<'_> {
    pub(super) fn repairs(&self, now: i64) -> Markup {
        let Self {
            dashboard,
            job,
            workflow,
            requeue_warning,
        } = *self;
        let forms = html! {
            (run_now::form(dashboard, job, workflow.wait(job), now))
            @if job.state == JobState::Dead && !sagas::is_rolled_back(job) { (form("requeue", "Requeue", requeue_warning, job)) }
            @if workflow.awaited_signal(job).is_some() { (workflow::signal_form(dashboard, job, workflow)) }
        };
        html! { @if dashboard.opts.allow_changes && !forms.0.is_empty() { div.actions { (forms) } } }
    }

    pub(super) fn others(&self) -> Markup {
        let Self {
            dashboard,
            job,
            workflow,
            ..
        } = *self;
        let forms = html! {
            @if workflow.awaited_signal(job).is_none() { (workflow::signal_form(dashboard, job, workflow)) }
            (workflow::request_cancel_form(dashboard, job, workflow))
            (deletion(job, workflow))
        };
        html! { @if dashboard.opts.allow_changes && !forms.0.is_empty() { h2 { "Other actions" } div.actions { (forms) } } }
    }
}

fn deletion(job: &Job, workflow: &Workflow) -> Markup {
    let (route, label, question) = match job.state {
        JobState::Done | JobState::Cancelled => return html! {},
        JobState::Dead if sagas::is_rolled_back(job) => (
            "purge",
            "Delete",
            "Permanently delete this workflow? Its compensations aren't affected.",
        ),
        JobState::Dead if sagas::owes(job) => return rollback_form("purge", job),
        JobState::Dead if job.compensates().is_some() => (
            "purge",
            "Delete",
            "Permanently delete this compensation? You must then undo its effect yourself.",
        ),
        JobState::Dead => ("purge", "Delete", "Permanently delete this job?"),
        _ if sagas::owes(job) => return rollback_form("cancel", job),
        _ if job.compensates().is_some() => (
            "cancel",
            "Cancel",
            "Permanently delete this compensation? You must then undo its effect yourself.",
        ),
        _ if job.run_id.is_some() && !workflow.is_plain_requeue(job) => (
            "cancel",
            "Delete without clean-up",
            "Permanently delete this job? No clean-up will run, and any children will keep running.",
        ),
        _ => (
            "cancel",
            "Cancel",
            "Cancel and permanently delete this job?",
        ),
    };
    form(route, label, Some(question), job)
}

/// Renders the button that deletes a saga, which runs its compensations.
fn rollback_form(route: &str, job: &Job) -> Markup {
    let question = if sagas::is_in_doubt(job) {
        "This workflow's point of no return may have taken effect, so check that first. Delete it and run its compensations?"
    } else {
        "Delete this workflow and run its compensations?"
    };
    form(route, "Roll back and delete", Some(question), job)
}

fn form(route: &str, label: &str, question: Option<&str>, job: &Job) -> Markup {
    html! { form method="post" action=(route) {
        input type="hidden" name="queue" value=(job.queue);
        input type="hidden" name="id" value=(job.id);
        button.danger[question.is_some()] type="submit" data-confirm=[question]
            aria-label={ (label) " job " (job.id) } { (label) }
    } }
}
