//! What a search on a queue's page has found.

use alkstore::Job;
use axum::http::StatusCode;
use maud::{Markup, html};

use super::page::{Page, job_link};
use super::widgets::text;

/// Names the jobs whose id or key equals the search text, whatever their state.
pub(super) fn exact_matches(jobs: &[Job]) -> Markup {
    html! { @for job in jobs { p.notice {
        strong { "Exact match: " } a href=(job_link(job.id)) { "Job " (job.id) } " is " (job.state) "."
        @if let Some(key) = &job.unique_key { " Its key is " code { (text(key)) } "." }
    } } }
}

/// The error page for a search or filter that could reveal hidden data.
pub(super) fn rejection(base: String) -> Page {
    let reason = "Job data is hidden on this dashboard, so filters are disabled, and you can only search by job id.";
    Page::error(StatusCode::FORBIDDEN, base, reason)
}
