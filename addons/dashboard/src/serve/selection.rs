//! Actions on the jobs that the user has ticked.
//!
//! A selection travels as a list of tokens, each naming a job as the page showed it. If any of these jobs has run or
//! died since, the whole action is refused.

use alkstore::{BoxedStore, Job, JobState};
use alkstore_diagnosis::bulk::Action;
use alkstore_diagnosis::scan::{Listed, Status};
use alkstore_diagnosis::{label, output, sagas};
use axum::extract::RawQuery;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};

use super::page::{RequestContext, error_page, link};
use crate::Result;

/// More than a page of a list can hold.
const MAX_JOBS: usize = 200;

#[derive(Debug)]
pub(super) struct Stale(i64);

impl std::fmt::Display for Stale {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Job {} has changed or gone since you selected it, so this selection no longer applies. Go back, reload the list and select the jobs again.",
            self.0
        )
    }
}

impl std::error::Error for Stale {}

pub(super) fn token(job: &Job) -> String {
    let phase = match job.state {
        JobState::Dead => "dead",
        JobState::Done | JobState::Cancelled => "ended",
        _ => "live",
    };
    format!("{}.{}.{phase}", job.id, job.claims)
}

/// Returns whether the action can work for this job.
pub(super) fn applies(action: Action, listed: &Listed) -> bool {
    let can_run_again = listed.status == Status::Dead && !sagas::is_rolled_back(&listed.job);
    match action {
        Action::Cancel => listed.status.is_live(),
        Action::RunNow => listed.status == Status::Retrying,
        Action::Requeue => can_run_again,
        Action::Restart => can_run_again && listed.job.run_id.is_some(),
        Action::Purge => listed.status == Status::Dead,
    }
}

/// Reads the selected jobs that the action applies to, oldest first.
pub(super) async fn read(
    store: &BoxedStore,
    label: &str,
    tokens: &str,
    action: Action,
) -> Result<Vec<Job>> {
    let tokens = std::collections::BTreeSet::from_iter(tokens.split(','));
    if tokens.len() > MAX_JOBS {
        return Err(format!("Select at most {MAX_JOBS} jobs.").into());
    }
    let queue = label::queue(store, label)?;
    let mut jobs = Vec::new();
    for seen in tokens {
        let id = seen
            .split_once('.')
            .and_then(|(id, _)| id.parse().ok())
            .ok_or("The selection is invalid.")?;
        jobs.push(
            queue
                .get_exact_job(id)
                .await?
                .filter(|job| token(job) == seen)
                .ok_or(Stale(id))?,
        );
    }
    jobs.sort_by_key(|job| job.id);
    let listed = Listed::of_all(store, jobs, output::store_now(store).await?).await?;
    let jobs = Vec::from_iter(
        listed
            .into_iter()
            .filter(|listed| applies(action, listed))
            .map(|listed| listed.job),
    );
    if jobs.is_empty() {
        return Err(
            "This action applies to none of the selected jobs, so nothing was changed.".into(),
        );
    }
    Ok(jobs)
}

/// Turns a form's checkboxes into the URL of a bulk operation's preview.
pub(super) async fn preview(
    RequestContext { base, .. }: RequestContext,
    RawQuery(query): RawQuery,
) -> Response {
    let query = query.unwrap_or_default();
    let fields = Vec::from_iter(form_urlencoded::parse(query.as_bytes()));
    let field = |wanted: &str| {
        let values = fields.iter().filter(|(name, _)| name == wanted);
        Vec::from_iter(values.map(|(_, value)| &**value)).join(",")
    };
    let (jobs, action) = (field("job"), field("action"));
    if jobs.is_empty() {
        return error_page(
            StatusCode::BAD_REQUEST,
            base,
            "No jobs are selected. Go back and tick at least one.",
        );
    }
    let (route, action) = if action == "cancel" {
        ("cancel-jobs", "")
    } else {
        ("repair", &*action)
    };
    let query = [
        ("queue", &*field("queue")),
        ("action", action),
        ("jobs", &jobs),
        ("back", &field("back")),
    ];
    Redirect::to(&(base + &link(route, &query))).into_response()
}
