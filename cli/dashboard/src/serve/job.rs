//! The job details page.

use alkstore::{Job, JobState};
use axum::extract::Query;
use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;

use super::json::pretty;
use super::page::{Page, RequestContext, job_link, link, or_error};
use crate::output::{store_now, time};
use crate::sagas::{self, Saga};
use crate::why::{Action, Answer, Cause, Question};
use crate::workflows::Workflow;
use crate::{children, fan_ins, jobs, repair};

/// A payload of up to this size fits on the screen, so it is shown without a request.
const MAX_INLINE_BYTES: usize = 1000;

#[derive(Deserialize)]
pub(super) struct JobQuery {
    id: i64,
    /// The job's queue, if known, which saves searching the others.
    queue: Option<String>,
    /// If present, the payload is shown even if it is long.
    payload: Option<String>,
    /// If present, the output is shown.
    output: Option<String>,
    /// The action that was just applied, for the confirmation message.
    done: Option<String>,
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<JobQuery>,
) -> Page {
    let found = or_error!(
        base,
        jobs::find::by_id(&dashboard.store, query.queue.as_deref(), query.id).await
    );
    let confirmation = super::workflow::message(query.done.as_deref());
    let Some(job) = found else {
        // A signal or cancellation often ends the workflow before the browser gets here.
        if query.done.is_some() {
            let content = html! { (confirmation) p { "The job has finished." } };
            return Page::new(format!("Job {}", query.id), base, content);
        }
        let message = format!("There is no job {}: {}.", query.id, jobs::NOT_FOUND_HINT);
        return Page::error(StatusCode::NOT_FOUND, base, &message).titled("Not found");
    };
    let fan_in = or_error!(base, fan_ins::for_job(&dashboard.store, &job).await);
    let workflow = or_error!(base, Workflow::of(&dashboard.store, &job).await);
    let now = or_error!(base, store_now(&dashboard.store).await);
    let question = Question {
        store: &dashboard.store,
        job: &job,
        workflow: &workflow,
        privacy: dashboard.opts.privacy,
        now,
    };
    let answer = or_error!(base, question.answer().await);
    let job = dashboard.opts.privacy.job(job);
    let former_parent = or_error!(base, fan_ins::former_parent(&dashboard.store, &job).await);
    let joins = or_error!(base, children::of(&dashboard.store, &workflow).await);
    let requeue_warning = or_error!(
        base,
        repair::death_handler_warning(&dashboard.store, &job.queue).await
    );
    let state = if workflow.wait(&job).is_some() {
        format!("suspended ({})", job.state)
    } else {
        job.state.to_string()
    };
    let id_label = if workflow.is_plain_requeue(&job) {
        "Original id"
    } else {
        "Workflow id"
    };
    let end_label = if job.state == JobState::Cancelled {
        "Cancelled"
    } else {
        "Done"
    };
    let fields = [
        ("State", Some(state)),
        ("Saga", Saga::new(&job, &workflow.steps).summary(&job)),
        ("Unique key", job.unique_key.clone()),
        ("Waits for", workflow.waits_for(&job, now)),
        ("Last error", jobs::last_error(&job)),
        (
            "Attempts",
            Some(format!("{} of {}", job.attempts, job.max_attempts)),
        ),
        ("Priority", Some(job.priority.to_string())),
        ("Enqueued", Some(time(job.created_at))),
        ("Ready", Some(time(job.run_at))),
        ("Expires", job.expires_at.map(time)),
        ("Worker", job.worker_id.clone()),
        ("Claimed until", job.claim_expires_at.map(time)),
        ("Died", job.died_at.map(time)),
        ("Group", job.group.clone()),
        (id_label, job.run_id.map(|id| id.to_string())),
        ("Progress", jobs::progress(&job)),
        (end_label, job.done_at.map(time)),
        ("Kept until", job.kept_until.map(time)),
    ];
    let id = job.id.to_string();
    let shows_payload = query.payload.is_some() || job.payload.len() <= MAX_INLINE_BYTES;
    let content = html! {
        (confirmation)
        @if query.done.is_some() { p { "Reload this page to see what happens next." } }
        (explanation(&job, &answer, dashboard.opts.allow_changes))
        @if sagas::is_in_doubt(&job) {
            p.notice.bad { "This workflow is in doubt: its point of no return has begun, and may have taken effect." }
        }
        @if dashboard.opts.allow_changes {
            div.actions {
                (super::run_now::form(&dashboard, &job.queue, &job, workflow.wait(&job), now))
                (super::workflow::forms(&dashboard, &job, &workflow))
                (action_form(&job.queue, &job, &workflow, requeue_warning))
                @if job.state == JobState::Dead && sagas::owes(&job) { (rollback_form("purge", &job.queue, &job)) }
                @else if answer.cause.action == Some(Action::Purge) { (form("purge", "Delete", Some("Permanently delete this job?"), &job.queue, &job)) }
            }
        }
        dl.details {
            dt { "Queue" } dd { a href=(link("queue", &[("name", &job.queue)])) { (job.queue) } }
            @if let Some(id) = former_parent { dt { "Parent" } dd { a href=(job_link(id)) { "Workflow " (id) } } }
            @if let Some(id) = job.compensates() { dt { "Undoes" } dd { a href=(job_link(id)) { "Workflow " (id) } } }
            @for (name, value) in &fields { @if let Some(value) = value { dt { (name) } dd { (value) } } }
            @for (name, value) in job.headers.iter() { dt { "Header " code { (name) } } dd { (value) } }
        }
        @if let Some(fan_in) = &fan_in {
            h2 { "Fan-in" }
            div.live {
                p { progress aria-label="Finished members" max=(fan_in.members.max(1)) value=(fan_in.ended()) {} " " (fan_ins::progress(fan_in)) "." }
                @if let Some(run_id) = fan_in.run_id {
                    p { "Parent: " a href=(job_link(run_id)) { "Workflow " (run_id) } " collects the results." }
                } @else if fan_in.job != job.id {
                    p { "This job is a member. " a href=(link("job", &[("id", &fan_in.job.to_string())])) { "Job " (fan_in.job) } " follows." }
                }
            }
        }
        (super::timeline::show(&dashboard, &job, &workflow))
        (super::timeline::children(&joins))
        h2 { "Payload" }
        @if dashboard.opts.privacy.hides() { p.empty { "Job data is hidden on this dashboard." } }
        @else { (on_request(&id, "payload", &job.payload, shows_payload)) }
        @if let Some(output) = &job.output {
            h2 { "Output" }
            (on_request(&id, "output", output, query.output.is_some()))
        }
    };
    Page::new(format!("Job {id}"), base, content)
}

/// Renders why the job isn't running, and what would help.
fn explanation(job: &Job, answer: &Answer, allows_changes: bool) -> Markup {
    let paragraphs = |prefix: &str, cause: &Cause| {
        html! {
            p { strong { (prefix) (cause.explanation) } }
            @if let Some(advice) = cause.advice {
                p {
                    (advice)
                    @if let Some(action) = &cause.action { " " (pointer(job, action, allows_changes)) }
                }
            }
            @if !cause.jobs.is_empty() {
                p.actions { @for id in &cause.jobs { a href=(job_link(*id)) { "Job " (id) } } }
            }
        }
    };
    html! { div.notice.text id="why" {
        (paragraphs("", &answer.cause))
        @for cause in &answer.also { (paragraphs("Also: ", cause)) }
    } }
}

/// Points to the button or page for an action.
fn pointer(job: &Job, action: &Action, allows_changes: bool) -> Markup {
    match action {
        // The jobs that a cause names have their own links.
        Action::Ask(_) => html! {},
        Action::Policy(..) => html! { "Policies can't be changed on the dashboard." },
        _ if !allows_changes => html! { "This dashboard is read-only." },
        Action::RunNow => html! { "Use “Run now” below." },
        Action::Signal(_) => html! { "Use “Send signal” below." },
        Action::Requeue(id) if *id == job.id => html! { "Use “Requeue” below." },
        Action::Purge => html! { "Use “Delete” below." },
        Action::Requeue(_) | Action::Cancel { .. } => {
            html! { "The buttons are on that job's page." }
        }
        Action::Restart(step) => html! {
            a href=(super::restart::preview_link(job, *step)) { "Restart from the failed step…" }
        },
        Action::Resume => html! {
            "The button is on " a href=(link("queue", &[("name", &job.queue)])) { "the queue's page" } "."
        },
    }
}

/// Renders a payload or output if requested. Otherwise links to it, as it may be sensitive or
/// large.
fn on_request(id: &str, part: &str, json: &[u8], is_requested: bool) -> Markup {
    html! {
        @if is_requested { pre id=(part) { (pretty(json)) } } @else {
            p { a href=(link("job", &[("id", id), (part, "show")])) { "Show the " (part) }
                " (" (json.len()) " bytes)" }
        }
    }
}

/// Renders the button that requeues a dead job, or deletes a job that is live or was rolled back.
pub(super) fn action_form(
    queue: &str,
    job: &Job,
    workflow: &Workflow,
    requeue_warning: Option<&str>,
) -> Markup {
    let (route, label, question) = match job.state {
        JobState::Done | JobState::Cancelled => return html! {},
        JobState::Dead if sagas::is_rolled_back(job) => (
            "purge",
            "Delete",
            Some("Permanently delete this workflow? Its compensations aren't affected."),
        ),
        JobState::Dead => ("requeue", "Requeue", requeue_warning),
        _ if sagas::owes(job) => return rollback_form("cancel", queue, job),
        _ if job.compensates().is_some() => (
            "cancel",
            "Cancel",
            Some("Permanently delete this compensation? You must then undo its effect yourself."),
        ),
        _ if job.run_id.is_some() && !workflow.is_plain_requeue(job) => (
            "cancel",
            "Delete without clean-up",
            Some(
                "Permanently delete this job? No clean-up will run, and any children will keep running.",
            ),
        ),
        _ => (
            "cancel",
            "Cancel",
            Some("Cancel and permanently delete this job?"),
        ),
    };
    form(route, label, question, queue, job)
}

/// Renders the button that deletes a workflow that owes.
fn rollback_form(route: &str, queue: &str, job: &Job) -> Markup {
    let question = if sagas::is_in_doubt(job) {
        "This workflow's point of no return may have taken effect, so check that first. Delete it and run its compensations?"
    } else {
        "Delete this workflow and run its compensations?"
    };
    form(route, "Roll back and delete", Some(question), queue, job)
}

fn form(route: &str, label: &str, question: Option<&str>, queue: &str, job: &Job) -> Markup {
    html! { form method="post" action=(route) {
        input type="hidden" name="queue" value=(queue);
        input type="hidden" name="id" value=(job.id);
        button.danger[question.is_some()] type="submit" data-confirm=[question]
            aria-label={ (label) " job " (job.id) } { (label) }
    } }
}
