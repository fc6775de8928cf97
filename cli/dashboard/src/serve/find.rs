//! The home page's search box, which finds a job by its exact id or key in any queue and state.

use alkstore::Job;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::page::{Page, RequestContext, error_page, failed, link, text};
use super::search;
use crate::jobs::NOT_FOUND_HINT;
use crate::jobs::find::{by_id, by_id_or_key};
use crate::output::truncate;
use crate::privacy::Privacy;

#[derive(Deserialize)]
pub(super) struct FindQuery {
    text: String,
}

pub(super) fn form(privacy: Privacy) -> Markup {
    let (kind, label) = if privacy.hides() {
        ("number", "Job id")
    } else {
        ("search", "Job id or key")
    };
    html! { form.search role="search" action="find" {
        input type=(kind) name="text" aria-label=(label) placeholder=(label) required;
        button { "Find" }
    } }
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<FindQuery>,
) -> Response {
    let wanted = query.text.trim();
    let (found, what) = if dashboard.opts.privacy.hides() {
        // A key can be a number too, so even a number must only be looked up as an id.
        let Ok(id) = wanted.parse::<i64>() else {
            return search::rejection(base).into_response();
        };
        let found = by_id(&dashboard.store, None, id).await;
        (found.map(Vec::from_iter), "id")
    } else {
        let found = by_id_or_key(&dashboard.store, None, wanted).await;
        (found, "id or key")
    };
    let jobs: Vec<Job> = match found {
        Ok(jobs) => jobs,
        Err(error) => return failed(base, &error),
    };
    match jobs.as_slice() {
        [] => {
            let wanted = truncate(wanted, 80);
            let message =
                format!("No job has exactly the {what} \"{wanted}\". Note that {NOT_FOUND_HINT}.");
            error_page(StatusCode::NOT_FOUND, base, &message)
        }
        [job] => Redirect::to(&format!("{base}{}", details_link(job))).into_response(),
        jobs => Page::new("Matching jobs", base, table(jobs)).into_response(),
    }
}

fn details_link(job: &Job) -> String {
    link("job", &[("id", &job.id.to_string()), ("queue", &job.queue)])
}

fn table(jobs: &[Job]) -> Markup {
    html! { div.scroll { table {
        thead { tr { @for heading in ["Id", "Queue", "State", "Key"] { th scope="col" { (heading) } } } }
        tbody { @for job in jobs { tr {
            td { a href=(details_link(job)) { (job.id) } }
            td { (job.queue) }
            td { (job.state) }
            td { (text(job.unique_key.as_deref().unwrap_or("–"))) }
        } } }
    } } }
}
