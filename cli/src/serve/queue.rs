//! The queue details page, which lists jobs by state.

use alkstore::{BoxedEngine, HeldGroup, Job, JobCursor, JobState, Queue};
use axum::extract::Query;
use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;

use super::job::action_form;
use super::page::{Page, RequestContext, link, or_error, text};
use super::{Dashboard, activity, search};
use crate::output::{self, duration, now, time};
use crate::privacy::Privacy;
use crate::{jobs, label, policy};

/// Number of jobs on a page.
pub(super) const PAGE_SIZE: usize = 50;
/// Payload previews are truncated to this many characters.
const MAX_PREVIEW_CHARS: usize = 200;
/// Maximum number of blocked groups to show.
const MAX_GROUPS: usize = 10;

#[derive(Deserialize)]
pub(super) struct QueueQuery {
    name: String,
    state: Option<JobState>,
    after: Option<String>,
    /// The action that was just applied to `count` jobs, for the confirmation message.
    done: Option<String>,
    count: Option<u64>,
    /// The id of the job that a single requeue has just created.
    new: Option<i64>,
    /// Id or text to search for.
    #[serde(default)]
    search: String,
}

impl QueueQuery {
    /// Links to another tab or page of this queue, keeping the search text.
    fn link(&self, state: &str, after: &str) -> String {
        let mut query = vec![
            ("name", &*self.name),
            ("state", state),
            ("after", after),
            ("search", &self.search),
        ];
        query.retain(|(_, value)| !value.is_empty());
        link("queue", &query)
    }
}

/// The tabs, as `(state, query value, label)`.
const TABS: [(JobState, &str, &str); 6] = [
    (JobState::Waiting, "waiting", "Waiting"),
    (JobState::Pending, "pending", "Pending"),
    (JobState::Processing, "processing", "Processing"),
    (JobState::Dead, "dead", "Dead"),
    (JobState::Done, "done", "Done"),
    (JobState::Cancelled, "cancelled", "Cancelled"),
];

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<QueueQuery>,
) -> Page {
    let queue = or_error!(base, label::queue(&dashboard.store, &query.name));
    let state = query.state.unwrap_or(JobState::Pending);
    let after = query
        .after
        .as_deref()
        .map(str::parse::<JobCursor>)
        .transpose();
    let after = or_error!(base, after);
    let privacy = dashboard.opts.privacy;
    let text = query.search.trim();
    let (found, page) = if text.is_empty() {
        let page = jobs::read(&queue, state, after, PAGE_SIZE, |job| {
            listed(privacy.job(job))
        });
        (None, or_error!(base, page.await))
    } else if privacy.hides() {
        return search::rejection(base);
    } else {
        let found = or_error!(base, search::find(&queue, state, after, text).await);
        (Some(found.summary()), found.page)
    };
    let active = or_error!(base, dashboard.store.activity().await);
    let active = active
        .iter()
        .find(|queue| label::from_activity(queue) == query.name);
    let is_paused = or_error!(base, queue.is_paused().await);
    let policy = or_error!(base, queue.policy().await);
    let held = if policy.hold_on_dead {
        or_error!(base, queue.held_groups(MAX_GROUPS + 1).await)
    } else {
        Vec::new()
    };
    let content = html! {
        @if !privacy.hides() { (search::form(&query.name, state, text)) }
        (message(&query))
        // Searches are too expensive to auto-refresh.
        div.live[found.is_none()] {
            @if !policy.is_empty() { p { "Policy: " (policy::show(&policy)) } }
            @if !held.is_empty() { (held_groups(&held, privacy)) }
            @if let Some(active) = active { (activity::show(active)) }
            nav.tabs aria-label="States" { @for (other, name, label) in TABS {
                a href=(query.link(name, "")) aria-current=[(other == state).then_some("page")] { (label) }
            } }
            // Hide bulk actions during a search, where "Delete all" would appear to apply only to
            // the results.
            @if let Some(found) = &found { (found) }
            @else if dashboard.opts.allow_changes { (queue_actions(&query.name, state, is_paused, privacy)) }
            @else if is_paused { p { span.badge { "paused" } } }
            @if found.is_none() || !page.jobs.is_empty() { (job_table(&dashboard, &queue, &query.name, state, &page.jobs)) }
            @if let Some(next) = page.next {
                p { a href=(query.link(&state.to_string(), &next.to_string())) {
                    @if found.is_some() { "Search further" } @else { "Next page" }
                } }
            }
        }
    };
    Page::new(query.name, base, content)
}

/// Drops the job's large fields, keeping a short preview of the payload.
pub(super) fn listed(job: Job) -> Job {
    let preview = output::truncate(&String::from_utf8_lossy(&job.payload), MAX_PREVIEW_CHARS);
    let mut job = output::summary(job);
    job.payload = preview.into_bytes();
    job
}

fn held_groups(held: &[HeldGroup], privacy: Privacy) -> Markup {
    html! { div.notice {
        @for one in held.iter().take(MAX_GROUPS) { div {
            a href=(link("job", &[("id", &one.dead_job.to_string())])) { "Dead job " (one.dead_job) }
            " is blocking " (output::jobs(one.waiting.unsigned_abs())) " in group " strong { (text(privacy.text(&one.group))) } "."
        } }
        @if held.len() > MAX_GROUPS { div { "More groups are blocked: see the dead jobs." } }
    } }
}

fn message(query: &QueueQuery) -> Markup {
    let done = match query.done.as_deref() {
        Some("requeued") => "Requeued",
        Some("cancelled") => "Cancelled",
        Some("purged") => "Deleted",
        _ => return html! {},
    };
    let jobs = output::jobs(query.count.unwrap_or(0));
    html! { p.notice role="status" {
        (done) " " (jobs) "."
        @if let Some(id) = query.new {
            span { " It is now " a href=(link("job", &[("id", &id.to_string())])) { "job " (id) } "." }
        }
    } }
}

fn queue_actions(name: &str, state: JobState, is_paused: bool, privacy: Privacy) -> Markup {
    let (action, label) = if is_paused {
        ("resume", "Resume the queue")
    } else {
        ("pause", "Pause the queue")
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
                    @if !privacy.hides() { label { "Error contains " input name="error" placeholder="any error"; } }
                    button type="submit" formaction="requeue" { "Run all again" }
                    button.danger type="submit" formaction="purge"
                        data-confirm="Permanently delete these dead jobs?" { "Delete all" }
                }
            }
        }
    }
}

fn job_table(
    dashboard: &Dashboard,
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
        JobState::Done => "Done",
        JobState::Cancelled => "Cancelled",
        JobState::Processing => "Worker",
        _ => "Ready",
    };
    let has_actions =
        dashboard.opts.allow_changes && !matches!(state, JobState::Done | JobState::Cancelled);
    let has_payloads = !dashboard.opts.privacy.hides();
    let has_groups = jobs.iter().any(|job| job.group.is_some());
    let has_progress = jobs.iter().any(|job| job.progress.is_some());
    html! {
        div.scroll { table {
            thead { tr {
                th.number scope="col" { "Id" }
                th.number scope="col" { "Attempts" }
                th scope="col" { (detail) }
                @if has_payloads { th scope="col" { "Payload" } }
                @if has_groups { th scope="col" { "Group" } }
                @if has_progress { th scope="col" { "Progress" } }
                th scope="col" { "Last error" }
                @if has_actions { th scope="col" { span.hidden { "Change" } } }
            } }
            tbody { @for job in jobs {
                tr {
                    td.number { a href=(link("job", &[("id", &job.id.to_string())])) { (job.id) } }
                    td.number { (job.attempts) " of " (job.max_attempts) }
                    td { (when(job, now)) }
                    @if has_payloads { td { code { (text(&String::from_utf8_lossy(&job.payload))) } } }
                    @if has_groups { td { (text(job.group.as_deref().unwrap_or("–"))) } }
                    @if has_progress { td { (text(jobs::progress(job).as_deref().unwrap_or("–"))) } }
                    td { (text(job.last_error.as_deref().unwrap_or("–"))) }
                    @if has_actions { td { (action_form(name, job)) } }
                }
            } }
        } }
    }
}

fn when(job: &Job, now: i64) -> Markup {
    let ago = |second: i64| format!("{} ago", duration(now.saturating_sub(second).max(0)));
    match (job.died_at.or(job.done_at), job.claim_expires_at) {
        (Some(ended), _) => html! { time datetime=(time(ended)) { (ago(ended)) } },
        (None, Some(until)) => {
            let left = until.saturating_sub(now);
            let left = if left < 0 {
                "lease expired".to_owned()
            } else {
                format!("{} left", duration(left))
            };
            html! { (job.worker_id.as_deref().unwrap_or_default()) ", " (left) }
        }
        _ if job.state == JobState::Waiting && job.fan_in.is_some() => {
            html! { "after its members" }
        }
        _ if job.run_at <= now => html! { time datetime=(time(job.run_at)) { (ago(job.run_at)) } },
        _ => {
            let left = duration(job.run_at.saturating_sub(now));
            html! { time datetime=(time(job.run_at)) { "in " (left) } }
        }
    }
}
