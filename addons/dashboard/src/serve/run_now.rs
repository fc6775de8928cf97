//! The "Run now" button.

use alkstore::engine::Workflows as _;
use alkstore::{Job, JobState, RunNowOutcome, Step};
use alkstore_diagnosis::output::duration;
use alkstore_diagnosis::{label, repair, waits};
use axum::Form;
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;

use super::page::{RequestContext, error_page, failed};
use super::workflow::to_job;
use super::{Dashboard, audit, list_query};

#[derive(Deserialize)]
pub(super) struct RunNowForm {
    queue: String,
    id: i64,
    /// The job's claim count when the page was rendered. If it has changed, the job is at a later
    /// sleep or backoff than the one that the operator saw.
    claims: i64,
    /// The list to return to. Without it, we go to the job's page.
    back: Option<String>,
}

/// Renders the button if the job has a delay that can be ended.
pub(super) fn form(dashboard: &Dashboard, job: &Job, wait: Option<&Step>, now: i64) -> Markup {
    let is_delayed = matches!(job.state, JobState::Pending | JobState::Waiting)
        && job.run_at > now
        && !wait.is_some_and(waits::can_time_out);
    html! { @if is_delayed && dashboard.store.engine().has_runs() {
        form method="post" action="run-now" {
            input type="hidden" name="queue" value=(job.queue);
            input type="hidden" name="id" value=(job.id);
            input type="hidden" name="claims" value=(job.claims);
            button data-confirm={ "This job is due in " (duration(job.run_at.saturating_sub(now))) ". Run it now?" }
                aria-label={ "Run now: job " (job.id) } { "Run now" }
        }
    } }
}

pub(super) async fn run_now(
    RequestContext { dashboard, base }: RequestContext,
    Form(form): Form<RunNowForm>,
) -> Response {
    let run = async {
        let queue = label::queue(&dashboard.store, &form.queue)?;
        let job = queue.get_exact_job(form.id).await?;
        if job.is_some_and(|job| job.died_at.is_none() && job.claims != form.claims) {
            return Ok(None);
        }
        Ok(Some(queue.run_now(form.id).await?))
    };
    let outcome = match run.await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => {
            let message = "The job has run since you loaded the page, so nothing was changed.";
            return error_page(StatusCode::CONFLICT, base, message);
        }
        Err(error) => return failed(base, &error),
    };
    let message = repair::run_now_message(outcome);
    let confirm = |done: &str| match &form.back {
        Some(back) => list_query::redirect(&base, &form.queue, back, &[("done", done)]),
        None => to_job(&base, &form.queue, form.id, &[("done", done)]),
    };
    match outcome {
        RunNowOutcome::Ready => audit::counted(1, confirm("due")),
        RunNowOutcome::NotDelayed => audit::counted(0, confirm("already-due")),
        RunNowOutcome::NotFound => error_page(StatusCode::NOT_FOUND, base, message),
        _ => error_page(StatusCode::CONFLICT, base, message),
    }
}
