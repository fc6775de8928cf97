//! The workflow actions on a job's page: sending a signal and requesting cancellation.

use alkstore::engine::Workflows as _;
use alkstore::{CancelOutcome, Job, JobState, RunNowOutcome, SignalOutcome};
use alkstore_diagnosis::workflows::Workflow;
use alkstore_diagnosis::{label, payload, repair, sagas, workflows};
use axum::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::Dashboard;
use super::page::{RequestContext, error_page, failed, link};

const CONFIRM_SIGNAL: &str = "Send this signal? It can't be taken back, and a value of the wrong type will make the workflow fail.";

#[derive(Deserialize)]
pub(super) struct SignalForm {
    queue: String,
    id: i64,
    name: String,
    value: String,
}

#[derive(Deserialize)]
pub(super) struct CancelForm {
    queue: String,
    id: i64,
}

/// Renders the fields that name a workflow, if it can still be signalled or cancelled.
fn address(job: &Job, workflow: &Workflow) -> Option<Markup> {
    // Unlike the job's id, the workflow's id is still valid if someone requeues it meanwhile.
    let id = job.run_id.filter(|_| !workflow.is_plain_requeue(job))?;
    let has_ended =
        matches!(job.state, JobState::Done | JobState::Cancelled) || sagas::is_rolled_back(job);
    (!has_ended).then(|| {
        html! {
            input type="hidden" name="queue" value=(job.queue);
            input type="hidden" name="id" value=(id);
        }
    })
}

pub(super) fn signal_form(dashboard: &Dashboard, job: &Job, workflow: &Workflow) -> Markup {
    let can_signal = dashboard.store.engine().has_runs();
    html! { @if let Some(address) = address(job, workflow).filter(|_| can_signal) {
        form method="post" action="signal" {
            (address)
            label { "Signal " input name="name" value=[workflow.awaited_signal(job)] required; }
            // There is no default, because a value of the wrong type would fail the workflow.
            label { "JSON value " input name="value" required; }
            button type="submit" data-confirm=(CONFIRM_SIGNAL) { "Send signal" }
        }
    } }
}

pub(super) fn request_cancel_form(dashboard: &Dashboard, job: &Job, workflow: &Workflow) -> Markup {
    let can_request = dashboard.store.engine().has_runs()
        && workflow.cancel_requested_at.is_none()
        && !sagas::is_in_doubt(job);
    let question = match sagas::request_effect(job, &workflow.steps) {
        Some(effect) => format!("Request cancellation? This {effect}."),
        None => "Ask this workflow to clean up and stop?".to_owned(),
    };
    html! { @if let Some(address) = address(job, workflow).filter(|_| can_request) {
        form method="post" action="request-cancel" {
            (address)
            button type="submit" data-confirm=(question) { "Request cancellation" }
        }
    } }
}

/// Confirms the action that has redirected to the job's page.
pub(super) fn message(done: Option<&str>) -> Markup {
    let text = match done {
        Some("signalled") => "Sent the signal.",
        Some("stored") => "Stored the signal. The workflow is dead, so requeue or restart it next.",
        Some("restarted") => "Restarted the workflow.",
        Some("due") => repair::run_now_message(RunNowOutcome::Ready),
        Some("already-due") => repair::run_now_message(RunNowOutcome::NotDelayed),
        Some("requested") => {
            "Requested cancellation. It takes effect at the workflow's current or next wait."
        }
        Some("deferred") => {
            "Requested cancellation. The workflow will see it if it reaches a wait after a requeue."
        }
        _ => return html! {},
    };
    html! { p.notice role="status" { (text) } }
}

pub(super) async fn signal(
    RequestContext { dashboard, base }: RequestContext,
    Form(form): Form<SignalForm>,
) -> Response {
    let value = match payload::parse(&form.value) {
        Ok(value) => value,
        Err(error) => {
            return error_page(
                StatusCode::BAD_REQUEST,
                base,
                &format!("The signal was not sent: {error}"),
            );
        }
    };
    let send = async {
        let queue = label::queue(&dashboard.store, &form.queue)?;
        let workflow = queue.workflow(form.id);
        Ok(workflow.signal_untyped(&form.name, &value).await?)
    };
    match send.await {
        Ok(SignalOutcome::Live) => to_job(&base, &form.queue, form.id, "signalled"),
        Ok(SignalOutcome::Dead) => to_job(&base, &form.queue, form.id, "stored"),
        Ok(_) => error_page(StatusCode::NOT_FOUND, base, workflows::SIGNAL_NOT_SENT),
        Err(error) => failed(base, &error),
    }
}

pub(super) async fn request_cancel(
    RequestContext { dashboard, base }: RequestContext,
    Form(form): Form<CancelForm>,
) -> Response {
    let request = async {
        let queue = label::queue(&dashboard.store, &form.queue)?;
        Ok(queue.workflow(form.id).request_cancel().await?)
    };
    match request.await {
        Ok(CancelOutcome::NotFound) => error_page(
            StatusCode::NOT_FOUND,
            base,
            "The workflow has already finished.",
        ),
        Ok(CancelOutcome::Cancelled) => {
            let query = [
                ("name", &*form.queue),
                ("done", "cancelled"),
                ("count", "1"),
            ];
            Redirect::to(&(base + &link("queue", &query))).into_response()
        }
        Ok(CancelOutcome::Dead) => to_job(&base, &form.queue, form.id, "deferred"),
        Ok(_) => to_job(&base, &form.queue, form.id, "requested"),
        Err(error) => failed(base, &error),
    }
}

pub(super) fn to_job(base: &str, queue: &str, id: i64, done: &str) -> Response {
    let page = link(
        "job",
        &[("id", &id.to_string()), ("queue", queue), ("done", done)],
    );
    Redirect::to(&format!("{base}{page}")).into_response()
}
