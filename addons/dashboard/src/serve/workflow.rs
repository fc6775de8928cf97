//! The workflow actions on a job's page: sending a signal and requesting cancellation.

use alkstore::engine::Workflows as _;
use alkstore::{Job, JobState, RunNowOutcome, SignalOutcome};
use alkstore_diagnosis::requests::{self, Effect};
use alkstore_diagnosis::workflows::Workflow;
use alkstore_diagnosis::{jobs, label, payload, repair, sagas};
use axum::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::page::{RequestContext, error_page, failed, link};
use super::widgets::sentence;
use super::{Dashboard, audit};

const CONFIRM_SIGNAL: &str = "Send this signal? It can't be taken back, and a value of the wrong type will make the workflow fail.";

const STALE_SIGNAL: &str = "The workflow has got a signal or been requeued since you loaded its page, so the signal was not sent. \
    Reload the page to see whether it is still needed.";

#[derive(Deserialize)]
pub(super) struct SignalForm {
    queue: String,
    id: i64,
    name: String,
    value: String,
    /// The workflow's version on the page. Scripts leave it out.
    seen: Option<String>,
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
            input type="hidden" name="seen" value=(workflow.version(job));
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
    let question = match Effect::on_saga(job, &workflow.steps) {
        Some(effect) => format!("Request cancellation? {}", sentence(effect.text())),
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
pub(super) fn message(done: Option<&str>, effect: Option<Effect>, job: Option<&Job>) -> Markup {
    let is_dead = job.is_some_and(|job| job.state == JobState::Dead);
    let text = match (done, effect) {
        (Some("stored"), _) if is_dead => sentence(requests::SIGNAL_STORED),
        (Some("signalled" | "stored"), _) => sentence(requests::SIGNAL_SENT),
        (Some("restarted"), _) => "Restarted the workflow.".to_owned(),
        (Some("due"), _) => repair::run_now_message(RunNowOutcome::Ready).to_owned(),
        (Some("already-due"), _) => repair::run_now_message(RunNowOutcome::NotDelayed).to_owned(),
        (Some("requested"), Some(effect)) => format!("Requested cancellation: {}.", effect.text()),
        _ => return html! {},
    };
    html! { p.notice role="status" { (text) } }
}

pub(super) async fn signal(
    RequestContext { dashboard, base }: RequestContext,
    Form(form): Form<SignalForm>,
) -> Response {
    let value = match payload::parse(&form.value, r#""ada""#) {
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
        let store = &dashboard.store;
        let _turn = dashboard.signalling.lock().await;
        if let Some(seen) = &form.seen
            && let Some(job) = jobs::find::by_id(store, Some(&form.queue), form.id).await?
            && Workflow::of(store, &job).await?.version(&job) != *seen
        {
            return Ok(None);
        }
        let workflow = label::queue(store, &form.queue)?.workflow(form.id);
        Ok(Some(workflow.signal_untyped(&form.name, &value).await?))
    };
    let confirm = |done| audit::counted(1, to_job(&base, &form.queue, form.id, &[("done", done)]));
    match send.await {
        Ok(Some(SignalOutcome::Live)) => confirm("signalled"),
        Ok(Some(SignalOutcome::Dead)) => confirm("stored"),
        Ok(Some(_)) => error_page(
            StatusCode::NOT_FOUND,
            base,
            &sentence(requests::SIGNAL_NOT_SENT),
        ),
        Ok(None) => error_page(StatusCode::CONFLICT, base, STALE_SIGNAL),
        Err(error) => failed(base, &error),
    }
}

pub(super) async fn request_cancel(
    RequestContext { dashboard, base }: RequestContext,
    Form(form): Form<CancelForm>,
) -> Response {
    let request = async {
        let queue = label::queue(&dashboard.store, &form.queue)?;
        Effect::request(&dashboard.store, &queue.workflow(form.id)).await
    };
    match request.await {
        Ok(None) => error_page(
            StatusCode::NOT_FOUND,
            base,
            &sentence(requests::NOTHING_TO_CANCEL),
        ),
        Ok(Some((_, Effect::Cancelled))) => {
            let query = [
                ("name", &*form.queue),
                ("done", "cancelled"),
                ("count", "1"),
            ];
            audit::counted(1, Redirect::to(&(base + &link("queue", &query))))
        }
        Ok(Some((_, effect))) => {
            let effect = serde_json::json!(effect);
            let done = [
                ("done", "requested"),
                ("effect", effect.as_str().unwrap_or_default()),
            ];
            audit::counted(1, to_job(&base, &form.queue, form.id, &done))
        }
        Err(error) => failed(base, &error),
    }
}

pub(super) fn to_job(base: &str, queue: &str, id: i64, confirmation: &[(&str, &str)]) -> Response {
    let id = id.to_string();
    let page = link(
        "job",
        &[&[("id", &*id), ("queue", queue)], confirmation].concat(),
    );
    Redirect::to(&format!("{base}{page}")).into_response()
}
