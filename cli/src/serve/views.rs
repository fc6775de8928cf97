//! The pages that show something.

use alkstore::{BoxedEngine, Job, JobCursor, JobState, Queue, QueueStats};
use axum::extract::Query;
use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;

use super::Site;
use super::json::pretty;
use super::page::{Page, Visit, curve, link, text};
use crate::output::{self, duration, fact, now, time};
use crate::{jobs, label};

/// Number of jobs on a page.
const PAGE: usize = 50;
/// Number of entries in a list.
const LIST: usize = 1000;

/// Returns the value, or a page that shows the error.
macro_rules! or_error {
    ($base:expr, $result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => {
                return Page::error(
                    StatusCode::SERVICE_UNAVAILABLE,
                    $base,
                    &format!("{error:#}"),
                );
            }
        }
    };
}

pub(super) async fn queues(Visit { site, base }: Visit) -> Page {
    let stats = or_error!(base, site.store.stats().await);
    let content = html! {
        div.live {
            @if stats.queues.is_empty() { p.empty { "No queue has jobs." } } @else {
                div.scroll { table {
                    thead { tr {
                        th scope="col" { "Queue" }
                        th scope="col" { "Last ten minutes" }
                        @for column in ["Ready", "Oldest", "Delayed", "Processing", "Lapsed", "Dead"] {
                            th.number scope="col" { (column) }
                        }
                    } }
                    tbody { @for queue in &stats.queues { (queue_row(&site, queue)) } }
                } }
            }
            h2 { "Database" }
            dl.facts { @for (name, value) in &stats.facts {
                div { dt { (name.trim_end_matches("_bytes").replace('_', " ")) } dd { (fact(name, *value)) } }
            } }
        }
    };
    Page::new("Queues", base, content)
}

fn queue_row(site: &Site, queue: &QueueStats) -> Markup {
    let name = label::of_stats(queue);
    let to = |state| link("queue", &[("name", &name), ("state", state)]);
    let history = site.history().of(&name);
    html! {
        tr {
            th scope="row" {
                a href=(to("pending")) { (name) }
                @if queue.is_paused { " " span.badge { "paused" } }
            }
            td { (curve(&history)) }
            td.number { (queue.ready) }
            td.number { (queue.oldest_ready_s.map_or("–".to_owned(), duration)) }
            td.number { (queue.delayed) }
            td.number { a href=(to("processing")) { (queue.processing) } }
            td.number.warn[queue.lapsed.at_least > 0] { (queue.lapsed) }
            td.number.bad[queue.dead.at_least > 0] { a href=(to("dead")) { (queue.dead) } }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct QueueQuery {
    name: String,
    state: Option<JobState>,
    after: Option<String>,
    /// A change that was made, and the number of jobs.
    done: Option<String>,
    count: Option<u64>,
}

/// The states, with the words of the page.
const STATES: [(JobState, &str, &str); 3] = [
    (JobState::Pending, "pending", "Pending"),
    (JobState::Processing, "processing", "Processing"),
    (JobState::Dead, "dead", "Dead"),
];

pub(super) async fn queue(Visit { site, base }: Visit, Query(query): Query<QueueQuery>) -> Page {
    let queue = or_error!(base, label::queue(&site.store, &query.name));
    let state = query.state.unwrap_or(JobState::Pending);
    let after = query
        .after
        .as_deref()
        .map(str::parse::<JobCursor>)
        .transpose();
    let after = or_error!(base, after);
    let page = jobs::read(&queue, state, after, PAGE, output::summary);
    let page = or_error!(base, page.await);
    let is_paused = or_error!(base, queue.is_paused().await);
    let content = html! {
        (message(&query))
        div.live {
            nav.tabs aria-label="States" { @for (other, name, label) in STATES {
                a href=(link("queue", &[("name", &query.name), ("state", name)]))
                    aria-current=[(other == state).then_some("page")] { (label) }
            } }
            @if site.opts.allow_changes { (queue_actions(&query.name, state, is_paused)) }
            @else if is_paused { p { span.badge { "paused" } } }
            (job_table(&site, &queue, &query.name, state, &page.jobs))
            @if let Some(next) = page.next {
                @let state = state.to_string();
                @let next = next.to_string();
                p { a href=(link("queue", &[("name", &query.name), ("state", &state), ("after", &next)])) {
                    "Next page"
                } }
            }
        }
    };
    Page::new(query.name, base, content)
}

fn message(query: &QueueQuery) -> Markup {
    let done = match query.done.as_deref() {
        Some("requeued") => "Requeued",
        Some("cancelled") => "Cancelled",
        Some("purged") => "Deleted",
        _ => return html! {},
    };
    let jobs = output::jobs(query.count.unwrap_or(0));
    html! { p.notice role="status" { (done) " " (jobs) "." } }
}

fn queue_actions(name: &str, state: JobState, is_paused: bool) -> Markup {
    let (action, label) = match is_paused {
        true => ("resume", "Resume the queue"),
        false => ("pause", "Pause the queue"),
    };
    html! {
        div.actions {
            form method="post" action=(action) {
                input type="hidden" name="queue" value=(name);
                button type="submit" { (label) }
            }
            @if state == JobState::Dead {
                form method="post" {
                    input type="hidden" name="queue" value=(name);
                    label { "Error contains " input name="error" placeholder="any error"; }
                    button type="submit" formaction="requeue" { "Run all again" }
                    button.danger type="submit" formaction="purge"
                        data-confirm="Delete these dead jobs for good?" { "Delete all" }
                }
            }
        }
    }
}

fn job_table(
    site: &Site,
    queue: &Queue<BoxedEngine>,
    name: &str,
    state: JobState,
    jobs: &[Job],
) -> Markup {
    if jobs.is_empty() {
        return html! { p.empty { "No " (state) " jobs in " (queue.name()) "." } };
    }
    let now = now();
    let detail = match state {
        JobState::Dead => "Died",
        JobState::Processing => "Worker",
        _ => "Ready",
    };
    let action = action(state);
    html! {
        div.scroll { table {
            thead { tr {
                th.number scope="col" { "Id" }
                th.number scope="col" { "Attempts" }
                th scope="col" { (detail) }
                th scope="col" { "Last error" }
                @if site.opts.allow_changes { th scope="col" { span.hidden { "Change" } } }
            } }
            tbody { @for job in jobs {
                tr {
                    td.number { a href=(link("job", &[("id", &job.id.to_string())])) { (job.id) } }
                    td.number { (job.attempts) " of " (job.max_attempts) }
                    td { (when(job, now)) }
                    td { (text(job.last_error.as_deref().unwrap_or("–"))) }
                    @if site.opts.allow_changes {
                        td { form method="post" action=(action.0) {
                            input type="hidden" name="queue" value=(name);
                            input type="hidden" name="id" value=(job.id);
                            button type="submit" aria-label=(format!("{} job {}", action.1, job.id)) {
                                (action.1)
                            }
                        } }
                    }
                }
            } }
        } }
    }
}

fn when(job: &Job, now: i64) -> Markup {
    let ago = |second: i64| format!("{} ago", duration(now.saturating_sub(second).max(0)));
    match (job.died_at, job.claim_expires_at) {
        (Some(died_at), _) => html! { time datetime=(time(died_at)) { (ago(died_at)) } },
        (None, Some(until)) => {
            let left = until.saturating_sub(now);
            let left = if left < 0 {
                "lapsed".to_owned()
            } else {
                format!("{} left", duration(left))
            };
            html! { (job.worker_id.as_deref().unwrap_or_default()) ", " (left) }
        }
        _ if job.run_at <= now => html! { time datetime=(time(job.run_at)) { (ago(job.run_at)) } },
        _ => {
            let left = duration(job.run_at.saturating_sub(now));
            html! { time datetime=(time(job.run_at)) { "in " (left) } }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct JobQuery {
    id: i64,
    /// The payload was asked for.
    payload: Option<String>,
}

pub(super) async fn job(Visit { site, base }: Visit, Query(query): Query<JobQuery>) -> Page {
    let found = or_error!(base, jobs::find(&site.store, query.id).await);
    let Some(job) = found else {
        let gone = format!(
            "There is no job {}. A job that is done is deleted.",
            query.id
        );
        return Page::error(StatusCode::NOT_FOUND, base, &gone);
    };
    let optional = |at: Option<i64>| at.map_or("–".to_owned(), time);
    let facts = [
        ("Queue", job.queue.clone()),
        ("State", job.state.to_string()),
        ("Priority", job.priority.to_string()),
        (
            "Attempts",
            format!("{} of {}", job.attempts, job.max_attempts),
        ),
        ("Enqueued", time(job.created_at)),
        ("Ready", time(job.run_at)),
        ("Expires", optional(job.expires_at)),
        ("Worker", job.worker_id.clone().unwrap_or("–".to_owned())),
        ("Claimed until", optional(job.claim_expires_at)),
        ("Died", optional(job.died_at)),
        (
            "Unique key",
            job.unique_key.clone().unwrap_or("–".to_owned()),
        ),
        (
            "Last error",
            crate::jobs::last_error(&job).unwrap_or("–".to_owned()),
        ),
    ];
    let id = job.id.to_string();
    let content = html! {
        @if site.opts.allow_changes { (job_actions(&job)) }
        dl.details {
            @for (name, value) in &facts { dt { (name) } dd { (value) } }
            @for (name, value) in job.headers.iter() { dt { "Header " code { (name) } } dd { (value) } }
        }
        h2 { "Payload" }
        @if query.payload.is_some() { pre #payload { (pretty(&job.payload)) } } @else {
            p { a href=(link("job", &[("id", &id), ("payload", "show")])) { "Show the payload" }
                " (" (job.payload.len()) " bytes)" }
        }
    };
    Page::new(format!("Job {id}"), base, content)
}

fn job_actions(job: &Job) -> Markup {
    let (action, label) = action(job.state);
    html! { div.actions {
        form method="post" action=(action) {
            input type="hidden" name="queue" value=(job.queue);
            input type="hidden" name="id" value=(job.id);
            button type="submit" { (label) }
        }
    } }
}

/// Returns what can be done about a job in this state, with the word for it.
fn action(state: JobState) -> (&'static str, &'static str) {
    match state {
        JobState::Dead => ("requeue", "Run again"),
        _ => ("cancel", "Cancel"),
    }
}

pub(super) async fn streams(Visit { site, base }: Visit) -> Page {
    let streams = or_error!(base, site.store.stats().await).streams;
    let content = html! { div.live {
        @if streams.is_empty() { p.empty { "Nothing was published." } }
        @for stream in &streams {
            section {
                h2 { (stream.name) }
                p { "Last offset " (stream.head)
                    @match stream.first { Some(first) => { ", first " (first) } None => ", all trimmed" } }
                @if !stream.consumers.is_empty() {
                    div.scroll { table {
                        thead { tr {
                            th scope="col" { "Consumer" }
                            th.number scope="col" { "Offset" }
                            th.number scope="col" { "Lag" }
                            th.number scope="col" { "Attempts" }
                        } }
                        tbody { @for consumer in &stream.consumers { tr {
                            th scope="row" { (consumer.name) }
                            td.number { (consumer.offset) }
                            td.number.warn[consumer.lag > 1000] { (consumer.lag) }
                            td.number.warn[consumer.attempts > 1] { (consumer.attempts) }
                        } } }
                    } }
                }
            }
        }
    } };
    Page::new("Streams", base, content)
}

pub(super) async fn locks(Visit { site, base }: Visit) -> Page {
    let locks = or_error!(base, site.store.locks("", LIST).await);
    let now = now();
    let rows = locks.iter().map(|lock| {
        let left = lock.expires_at.saturating_sub(now);
        let left = if left < 0 {
            "lapsed".to_owned()
        } else {
            format!("{} left", duration(left))
        };
        [
            lock.name.clone(),
            lock.owner.clone(),
            lock.token.to_string(),
            left,
        ]
    });
    let headings = ["Lock", "Owner", "Token", "Lease"];
    Page::new(
        "Locks",
        base,
        list(headings, rows.collect(), "No lock is held."),
    )
}

fn list<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>, none: &str) -> Markup {
    html! { div.live {
        @if rows.is_empty() { p.empty { (none) } } @else {
            div.scroll { table {
                thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
                tbody { @for row in &rows { tr { @for (index, cell) in row.iter().enumerate() {
                    @if index == 0 { th scope="row" { (cell) } } @else { td { (cell) } }
                } } } }
            } }
        }
    } }
}
