//! The queue details page, which lists jobs by state.

use alkstore::engine::Queues as _;
use alkstore::{HeldGroup, JobCursor, JobState};
use axum::extract::Query;
use maud::{Markup, html};

use super::job_table::JobTable;
use super::list_query::{ListQuery, Tab};
use super::page::{Page, RequestContext, link, or_error, text};
use super::queue_actions::{self, Confirmation, DeadWarnings};
use super::tabs::Tabs;
use super::{Dashboard, activity, error_groups, search};
use crate::outages::{self, Cursor, Depth, Groups};
use crate::privacy::Privacy;
use crate::{Result, jobs, label, output, policy, repair};

/// Number of jobs on a page.
pub(super) const PAGE_SIZE: usize = 50;
/// Maximum number of blocked groups to show.
const MAX_GROUPS: usize = 10;

/// The choices for `older_than`.
const AGES: [(u64, &str); 6] = [
    (0, "any time"),
    (60, "1 minute"),
    (600, "10 minutes"),
    (3600, "1 hour"),
    (86_400, "1 day"),
    (604_800, "1 week"),
];

/// One page of a tab's jobs.
struct Listing {
    table: JobTable,
    /// The cursor for the next page.
    next: Option<String>,
    /// What a search has found, if this is one.
    summary: Option<Markup>,
}

impl Listing {
    async fn read(dashboard: &Dashboard, query: &ListQuery, now: i64) -> Result<Self> {
        let store = &dashboard.store;
        let after = query.after.as_deref();
        let Some(list) = query.list() else {
            let after = after.map(str::parse::<Cursor>).transpose()?;
            let page = outages::retrying(store, &query.name, after, PAGE_SIZE, now).await?;
            return Ok(Self {
                table: JobTable::retrying(dashboard, page.jobs).await?,
                next: page.next.map(|cursor| cursor.to_string()),
                summary: None,
            });
        };
        let after = after.map(str::parse::<JobCursor>).transpose()?;
        let (summary, page) = if query.search().is_empty() {
            let queue = label::queue(store, &query.name)?;
            let page = jobs::read(&queue, list, after, PAGE_SIZE, output::preview).await?;
            (None, page)
        } else {
            let found = search::find(store, &query.name, list, after, query.search()).await?;
            (Some(found.summary()), found.page)
        };
        let mut table = JobTable::read(dashboard, page.jobs).await?;
        table.requeue_warning = repair::death_handler_warning(store, &query.name).await?;
        Ok(Self {
            table,
            next: page.next.map(|cursor| cursor.to_string()),
            summary,
        })
    }
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<ListQuery>,
    Query(confirmation): Query<Confirmation>,
) -> Page {
    const DEAD: Tab = Tab::State(JobState::Dead);
    let (store, name, tab) = (&dashboard.store, query.name.as_str(), query.tab());
    let queue = or_error!(base, label::queue(store, name));
    let privacy = dashboard.opts.privacy;
    let is_search = !query.search().is_empty();
    if is_search && privacy.hides() {
        return search::rejection(base);
    }
    let now = or_error!(base, output::store_now(store).await);
    let listing = or_error!(base, Listing::read(&dashboard, &query, now).await);
    let tabs = or_error!(base, Tabs::read(store, name, now).await);
    let dead = if tab == DEAD {
        or_error!(base, outages::dead_groups(store, name, Depth::Quick).await)
    } else {
        Groups::default()
    };
    let offers_purge = dashboard.opts.allow_changes && !is_search && tab == DEAD;
    let warnings = if offers_purge && store.engine().has_sagas() {
        or_error!(base, DeadWarnings::read(store, name, &queue).await)
    } else {
        DeadWarnings::default()
    };
    let active = or_error!(base, store.activity().await);
    let active = active
        .iter()
        .find(|queue| label::from_activity(queue) == name);
    let is_paused = or_error!(base, queue.is_paused().await);
    let policy = or_error!(base, queue.policy().await);
    let held = if policy.hold_on_dead {
        or_error!(base, queue.held_groups(MAX_GROUPS + 1).await)
    } else {
        Vec::new()
    };
    let needs_repair = matches!(tab, Tab::Retrying | DEAD) && !listing.table.is_empty();
    let content = html! {
        @if !privacy.hides() { (search::form(name, &tab.to_string(), query.search())) }
        (confirmation.show(&dashboard, name, tabs.count(DEAD), &warnings))
        // Searches are too expensive to auto-refresh.
        div.live[!is_search] {
            @if !policy.is_empty() { p { "Policy: " (policy::show(&policy)) } }
            @if !held.is_empty() { (held_groups(&held, privacy)) }
            @if let Some(active) = active { (activity::show(active)) }
            (tabs.show(&query, Some(tab)))
            // Hide bulk actions during a search, where "Delete all" would appear to apply only to
            // the results.
            @if let Some(summary) = &listing.summary {
                (summary)
                (error_groups::failed_steps(&dashboard, None, &dead))
            } @else {
                (error_groups::failed_steps(&dashboard, Some(name), &dead))
                (error_groups::dead(&dashboard, name, &dead, now))
                @if tab == Tab::Retrying { (error_groups::retrying(&dashboard, name, &tabs.retrying, now)) }
                @if dashboard.opts.allow_changes { (queue_actions::show(&dashboard, name, tab, is_paused, &warnings)) }
                @else if is_paused { p { span.badge { "paused" } } }
            }
            @if needs_repair && !dashboard.opts.allow_changes { p.note { "This dashboard is read-only, so it can't repair these jobs." } }
            @if tab == Tab::Suspended { (wait_filter(&query)) }
            @if !listing.table.is_empty() { (listing.table.show(&dashboard, Some(&query), now)) }
            @else if !query.wait.is_empty() || query.older_than > 0 { p.empty { "No workflows match this filter." } }
            @else if !is_search { p.empty {
                @if listing.next.is_some() || query.after.is_some() { "No " (tab) " jobs on this page." }
                @else { "No " (tab) " jobs in " (queue.name()) "." }
            } }
            @if let Some(next) = &listing.next {
                p { a href=(query.link(tab, next)) { @if is_search { "Search further" } @else { "Next page" } } }
            }
        }
    };
    Page::new(name, base, content)
}

fn wait_filter(query: &ListQuery) -> Markup {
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
