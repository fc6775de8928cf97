//! Previewing and confirming a workflow's restart from a step.

use alkstore::{BoxedEngine, BoxedStore, Job, Restart, RestartError};
use alkstore_diagnosis::{jobs, label, repair, timeline};
use axum::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::html;
use serde::Deserialize;

use super::audit;
use super::page::{Page, Params, RequestContext, error_page, failed, job_link};
use super::widgets::text;
use super::workflow::to_job;
use crate::{BoxError, Result};

#[derive(Deserialize)]
pub(super) struct RestartForm {
    /// Looked up if empty. Our links omit it, because a long queue name in each of a timeline's 200
    /// links would inflate the page.
    #[serde(default)]
    queue: String,
    /// The dead job's own id. If the workflow has run again since, the preview no longer applies.
    id: i64,
    /// The number of the first step to repeat.
    step: i64,
    #[serde(default)]
    discard_signals: bool,
    #[serde(default)]
    discard_unconsumed_signals: bool,
    /// How many unconsumed signals the preview listed. We must not discard one that nobody has seen.
    #[serde(default)]
    unconsumed_signals: usize,
    #[serde(default)]
    accept_risks: bool,
}

pub(super) fn preview_link(job: &Job, step: i64) -> String {
    format!("restart?id={}&step={step}", job.id)
}

async fn plan(store: &BoxedStore, form: &mut RestartForm) -> Result<Restart<BoxedEngine>> {
    if form.queue.is_empty() {
        let job = jobs::find::by_id(store, None, form.id).await?;
        form.queue = job.ok_or(RestartError::NotDead)?.queue;
    }
    let workflow = label::queue(store, &form.queue)?.workflow(form.id);
    let plan = workflow.plan_restart(form.step).await??;
    if plan.job().id != form.id {
        return Err(RestartError::NotDead.into());
    }
    Ok(plan)
}

pub(super) async fn preview(
    RequestContext { dashboard, base }: RequestContext,
    Params(mut form): Params<RestartForm>,
) -> Response {
    let plan = match plan(&dashboard.store, &mut form).await {
        Ok(plan) => plan,
        Err(error) => return refused(base, &error),
    };
    let has_death_handler = match repair::has_death_handler(&dashboard.store, &form.queue).await {
        Ok(has_handler) => has_handler,
        Err(error) => return failed(base, &error.into()),
    };
    let unconsumed = plan.unconsumed_signals();
    let content = html! {
        p { "The workflow will forget these steps and go through them again." }
        ol.timeline { @for step in plan.steps() { li {
            span { (step.number) ". " strong { (text(&step.name)) } }
            div { (repair::restart_effect(step)) div { code { (timeline::value(step, dashboard.opts.privacy)) } } }
        } } }
        p { (repair::RESTART_WARNING) }
        @if !unconsumed.is_empty() {
            p { "The workflow also holds these unconsumed signals, which it can receive after the restart:" }
            ul { @for signal in unconsumed { li {
                strong { (text(&signal.name)) } " " code { (timeline::cell(&signal.value, dashboard.opts.privacy)) }
            } } }
        }
        @if has_death_handler { p.notice.bad { (repair::DEATH_HANDLER) } }
        @for risk in plan.risks() { p.notice.bad { "Warning: " (risk) "." } }
        @if dashboard.opts.allow_changes { form.stacked method="post" action="restart" {
            input type="hidden" name="queue" value=(form.queue);
            input type="hidden" name="id" value=(form.id);
            input type="hidden" name="step" value=(form.step);
            @if plan.steps().iter().any(repair::has_consumed_signal) { label {
                input type="checkbox" name="discard_signals" value="true" checked[form.discard_signals];
                " Discard the signals that these steps consumed, and wait for new ones. Choose this if a signal's value caused the failure."
            } }
            @if !unconsumed.is_empty() {
                input type="hidden" name="unconsumed_signals" value=(unconsumed.len());
                label {
                    input type="checkbox" name="discard_unconsumed_signals" value="true";
                    " Discard the unconsumed signals. Choose this if they repeat a wrong signal."
                }
            }
            @if !plan.risks().is_empty() { label {
                input type="checkbox" name="accept_risks" value="true" required;
                " I have checked the warnings above."
            } }
            div.actions { button.danger { "Restart the workflow" } a href=(job_link(form.id)) { "Back to the job" } }
        } }
    };
    Page::new(format!("Restart job {}", form.id), base, content).into_response()
}

pub(super) async fn restart(
    RequestContext { dashboard, base }: RequestContext,
    Form(mut form): Form<RestartForm>,
) -> Response {
    let restart = async {
        let mut plan = plan(&dashboard.store, &mut form).await?;
        if form.discard_signals {
            plan = plan.discard_signals();
        }
        if form.discard_unconsumed_signals {
            if plan.unconsumed_signals().len() != form.unconsumed_signals {
                return Err(BoxError::from(
                    "Nothing was changed: a signal has arrived since the preview, so reload it.",
                ));
            }
            plan = plan.discard_unconsumed_signals();
        }
        let first_id = plan.job().run_id.unwrap_or(form.id);
        repair::confirm_risks(plan, form.accept_risks)?
            .run()
            .await??;
        Ok(first_id)
    };
    match restart.await {
        Ok(id) => audit::counted(1, to_job(&base, &form.queue, id, &[("done", "restarted")])),
        Err(error) => refused(base, &error),
    }
}

fn refused(base: String, error: &BoxError) -> Response {
    let (status, advice) = match error.downcast_ref() {
        Some(RestartError::NotDead) => (
            StatusCode::CONFLICT,
            "It may have been restarted, requeued or deleted, so reload its page.",
        ),
        Some(RestartError::UnknownStep) => (StatusCode::BAD_REQUEST, ""),
        Some(error) => (
            StatusCode::CONFLICT,
            repair::saga_refusal(error).unwrap_or_default(),
        ),
        None => return failed(base, error),
    };
    error_page(
        status,
        base,
        format!("This restart isn't possible: {error}. {advice}").trim_end(),
    )
}
