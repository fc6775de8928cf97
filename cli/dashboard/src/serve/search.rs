//! Job search. There is no search index, so each request scans a bounded number of jobs and returns
//! a cursor to continue from.

use alkstore::{BoxedStore, Job, JobCursor, JobPage};
use axum::http::StatusCode;
use maud::{Markup, html};

use super::page::{Page, job_link};
use super::queue::PAGE_SIZE;
use crate::jobs::List;
use crate::jobs::find::by_id_or_key;
use crate::{Result, label, output};

/// A request stops after scanning this many jobs.
const MAX_JOBS: usize = 2000;
/// A request stops after scanning this many bytes.
const MAX_BYTES: usize = 16 << 20;

/// The result of one request.
#[derive(Default)]
pub(super) struct SearchResult {
    /// The matching jobs, and a cursor at the position where the scan stopped.
    pub(super) page: JobPage,
    scanned: usize,
    /// The jobs whose id or key equals the search text, whatever their state.
    exact: Vec<Job>,
}

pub(super) async fn find(
    store: &BoxedStore,
    name: &str,
    list: List<'_>,
    after: Option<JobCursor>,
    text: &str,
) -> Result<SearchResult> {
    let queue = label::queue(store, name)?;
    let mut found = SearchResult {
        exact: by_id_or_key(store, Some(name), text).await?,
        ..SearchResult::default()
    };
    let mut bytes = 0;
    let page = &mut found.page;
    let text = text.to_lowercase();
    page.next = after;
    loop {
        let batch = list.batch(&queue, page.next, PAGE_SIZE).await?;
        found.scanned += batch.jobs.len();
        bytes += batch.jobs.iter().map(Job::page_bytes).sum::<usize>();
        page.jobs.extend(
            batch
                .jobs
                .into_iter()
                .filter(|job| contains(job, &text))
                .map(output::preview),
        );
        page.next = batch.next;
        if page.next.is_none()
            || page.jobs.len() >= PAGE_SIZE
            || found.scanned >= MAX_JOBS
            || bytes >= MAX_BYTES
        {
            return Ok(found);
        }
    }
}

fn contains(job: &Job, lowercase: &str) -> bool {
    let has = |text: &str| text.to_lowercase().contains(lowercase);
    has(&String::from_utf8_lossy(&job.payload))
        || [&job.last_error, &job.unique_key, &job.group]
            .into_iter()
            .flatten()
            .any(|text| has(text))
        || job.errors.iter().any(|error| has(&error.message))
        || job.headers.iter().any(|(_, value)| has(value))
}

impl SearchResult {
    pub(super) fn summary(&self) -> Markup {
        html! {
            @for job in &self.exact { p.notice {
                strong { "Exact match: " } a href=(job_link(job.id)) { "Job " (job.id) } " is " (job.state) "."
                @if let Some(key) = &job.unique_key { " Its key is " code { (output::truncate(key, 80)) } "." }
            } }
            p role="status" {
                "Found the text in " (self.page.jobs.len()) " of " (output::jobs(self.scanned as u64)) "."
                @if self.page.next.is_some() { " Later jobs have not been searched yet." }
            }
        }
    }
}

pub(super) fn form(queue: &str, state: &str, text: &str) -> Markup {
    html! { form.search role="search" action="queue" {
        input type="hidden" name="name" value=(queue);
        input type="hidden" name="state" value=(state);
        input type="search" name="search" value=(text) aria-label="Id, key or text" placeholder="Id, key or text";
        button { "Search" }
    } }
}

/// The error page for a search or filter that could reveal hidden data.
pub(super) fn rejection(base: String) -> Page {
    let reason = "Job data is hidden on this dashboard, so search and filters are disabled.";
    Page::error(StatusCode::FORBIDDEN, base, reason)
}
