//! The queue details page, which lists jobs by state.

use std::time::Duration;

use alkstore::engine::{Operate as _, Queues as _};
use alkstore::{BoxedEngine, HeldGroup, JobCursor, JobState, Queue};
use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;

use super::page::{Page, RequestContext, link, or_error, text};
use super::{Dashboard, activity, job_table, search};
use crate::jobs::List;
use crate::privacy::Privacy;
use crate::sagas::{self, Saga};
use crate::{jobs, label, output, policy};

/// Number of jobs on a page.
pub(super) const PAGE_SIZE: usize = 50;
/// Maximum number of blocked groups to show.
const MAX_GROUPS: usize = 10;

#[derive(Deserialize)]
pub(super) struct QueueQuery {
    name: String,
    state: Option<Tab>,
    after: Option<String>,
    /// The action that was just applied to `count` jobs, for the confirmation message.
    done: Option<String>,
    count: Option<u64>,
    /// The id of the job that a single requeue has just created.
    new: Option<i64>,
    /// Id or text to search for.
    #[serde(default)]
    search: String,
    /// On the suspended tab, the name of the wait.
    #[serde(default)]
    wait: String,
    /// On the suspended tab, the minimum time waited in seconds.
    #[serde(default)]
    older_than: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Tab {
    Suspended,
    #[serde(untagged)]
    State(JobState),
}

const TABS: [&str; 7] = [
    "Waiting",
    "Pending",
    "Suspended",
    "Processing",
    "Dead",
    "Done",
    "Cancelled",
];

/// The choices for `older_than`.
const AGES: [(u64, &str); 6] = [
    (0, "any time"),
    (60, "1 minute"),
    (600, "10 minutes"),
    (3600, "1 hour"),
    (86_400, "1 day"),
    (604_800, "1 week"),
];

impl QueueQuery {
    fn list(&self) -> List<'_> {
        match self.state {
            None => List::State(JobState::Pending),
            Some(Tab::State(state)) => List::State(state),
            Some(Tab::Suspended) => List::suspended(
                (!self.wait.is_empty()).then_some(&self.wait),
                (self.older_than > 0).then(|| Duration::from_secs(self.older_than)),
            ),
        }
    }

    /// Links to another tab or page of this queue, keeping the search text and filters.
    fn link(&self, state: &str, after: &str) -> String {
        let mut query = vec![
            ("name", &*self.name),
            ("state", state),
            ("after", after),
            ("search", &self.search),
        ];
        let older_than = self.older_than.to_string();
        if state == "suspended" {
            query.push(("wait", &self.wait));
            query.extend((self.older_than > 0).then_some(("older_than", &*older_than)));
        }
        query.retain(|(_, value)| !value.is_empty());
        link("queue", &query)
    }
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<QueueQuery>,
) -> Page {
    let queue = or_error!(base, label::queue(&dashboard.store, &query.name));
    let list = query.list();
    let tab = match list {
        List::State(state) => state.to_string(),
        List::Suspended(_) => "suspended".to_owned(),
    };
    let has_repairs = dashboard.store.engine().has_repairs();
    let after = query
        .after
        .as_deref()
        .map(str::parse::<JobCursor>)
        .transpose();
    let after = or_error!(base, after);
    let privacy = dashboard.opts.privacy;
    let text = query.search.trim();
    let (found, page) = if text.is_empty() {
        let page = jobs::read(&queue, list, after, PAGE_SIZE, |job| {
            output::preview(privacy.job(job))
        });
        (None, or_error!(base, page.await))
    } else if privacy.hides() {
        return search::rejection(base);
    } else {
        let found = or_error!(base, search::find(&queue, list, after, text).await);
        (Some(found.summary()), found.page)
    };
    let waits = or_error!(base, dashboard.store.waits(&page.jobs).await);
    let sagas = or_error!(base, Saga::of_all(&dashboard.store, &page.jobs).await);
    let offers_purge = dashboard.opts.allow_changes
        && found.is_none()
        && query.state == Some(Tab::State(JobState::Dead));
    let warnings = if offers_purge && dashboard.store.engine().has_sagas() {
        or_error!(base, DeadWarnings::read(&queue).await)
    } else {
        DeadWarnings::default()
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
        @if !privacy.hides() { (search::form(&query.name, &tab, text)) }
        (message(&query))
        // Searches are too expensive to auto-refresh.
        div.live[found.is_none()] {
            @if !policy.is_empty() { p { "Policy: " (policy::show(&policy)) } }
            @if !held.is_empty() { (held_groups(&held, privacy)) }
            @if let Some(active) = active { (activity::show(active)) }
            nav.tabs aria-label="States" { @for label in TABS {
                @let name = label.to_lowercase();
                @if has_repairs || name != "suspended" {
                    a href=(query.link(&name, "")) aria-current=[(name == tab).then_some("page")] { (label) }
                }
            } }
            // Hide bulk actions during a search, where "Delete all" would appear to apply only to
            // the results.
            @if let Some(found) = &found { (found) }
            @else if dashboard.opts.allow_changes { (queue_actions(&dashboard, &query.name, list, is_paused, &warnings)) }
            @else if is_paused { p { span.badge { "paused" } } }
            @if query.state == Some(Tab::Suspended) { (wait_filter(&query)) }
            @if !page.jobs.is_empty() { (job_table::show(&dashboard, Some(&query.name), &page.jobs, &waits, &sagas)) }
            @else if !query.wait.is_empty() || query.older_than > 0 { p.empty { "No workflows match this filter." } }
            @else if found.is_none() { p.empty { "No " (tab) " jobs in " (queue.name()) "." } }
            @if let Some(next) = page.next {
                p { a href=(query.link(&tab, &next.to_string())) {
                    @if found.is_some() { "Search further" } @else { "Next page" }
                } }
            }
        }
    };
    Page::new(query.name, base, content)
}

fn wait_filter(query: &QueueQuery) -> Markup {
    html! { form.filter action="queue" {
        input type="hidden" name="name" value=(query.name);
        input type="hidden" name="state" value="suspended";
        label { "Waiting for " input name="wait" value=(query.wait) placeholder="any signal or step"; }
        label { "for at least " select name="older_than" {
            @for (seconds, label) in AGES {
                option value=(seconds) selected[seconds == query.older_than] { (label) }
            }
            @if AGES.iter().all(|(seconds, _)| *seconds != query.older_than) {
                option value=(query.older_than) selected { (query.older_than) " seconds" }
            }
        } }
        button { "Filter" }
        span.note { "Longest wait first" }
    } }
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

/// What to know about sagas before deleting or requeuing all dead jobs.
#[derive(Default)]
struct DeadWarnings {
    purge: Vec<String>,
    requeue: Option<String>,
}

impl DeadWarnings {
    async fn read(queue: &Queue<BoxedEngine>) -> alkstore::Result<Self> {
        const UNEXAMINED: &str = "Not all dead jobs were examined. Deleting a workflow that owes \
             compensations runs them, even if its point of no return may have taken effect.";
        let mut counts = sagas::Counts::default();
        let is_complete = sagas::scan_dead(queue, sagas::QUICK_SCAN_BATCHES, |job| {
            counts.add(job);
            true
        })
        .await?;
        let mut purge = counts.deletion_warnings();
        purge.extend((!is_complete).then(|| UNEXAMINED.to_owned()));
        Ok(Self {
            purge,
            requeue: counts.requeue_warning(),
        })
    }
}

fn queue_actions(
    dashboard: &Dashboard,
    name: &str,
    list: List<'_>,
    is_paused: bool,
    warnings: &DeadWarnings,
) -> Markup {
    let privacy = dashboard.opts.privacy;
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
            @if let List::State(state @ (JobState::Waiting | JobState::Pending | JobState::Processing)) = list {
                @if dashboard.store.engine().has_repairs() {
                    a href=(link("cancel-jobs", &[("queue", name), ("state", &state.to_string())])) { "Cancel jobs in bulk…" }
                }
            }
            @if let List::State(JobState::Dead) = list {
                form method="post" {
                    input type="hidden" name="queue" value=(name);
                    @if !privacy.hides() { label { "Last error contains " input name="error" placeholder="any error"; } }
                    button type="submit" formaction="requeue" data-confirm=[warnings.requeue.as_deref()] { "Requeue all" }
                    button.danger type="submit" formaction="purge"
                        data-confirm={ "Permanently delete these dead jobs?" @for warning in &warnings.purge { " " (warning) } } { "Delete all" }
                }
            }
        }
        @for warning in warnings.purge.iter().chain(&warnings.requeue) { p.note { (warning) } }
    }
}
