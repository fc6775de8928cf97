//! A queue's page, which answers "which jobs, and whose?".
//!
//! One [`Sample`] feeds the counts, the errors and the groups, so they agree with each other.

mod filter;
mod groups;
mod listing;

use alkstore::engine::Workflows as _;
use alkstore::{JobState, QueueActivity};
use alkstore_diagnosis::jobs::find::by_id_or_key;
use alkstore_diagnosis::output::duration;
use alkstore_diagnosis::scan::{Counts, Sample, Status};
use alkstore_diagnosis::tenants::Ranking;
use alkstore_diagnosis::{label, output, policy};
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};

use self::listing::Listing;
use super::confirmation::Confirmation;
use super::error_groups::Errors;
use super::job_table::JobTable;
use super::list_query::{ListQuery, Tab};
use super::page::{Page, Params, RequestContext, failed, link};
use super::{Dashboard, activity, search, tabs};
use crate::Result;

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Params(query): Params<ListQuery>,
    Params(confirmation): Params<Confirmation>,
) -> Response {
    if dashboard.opts.privacy.hides() && query.filters_by_data() {
        return search::rejection(base).into_response();
    }
    match content(&dashboard, &query, &confirmation).await {
        Ok(content) => Page::new(query.name, base, content).into_response(),
        Err(error) => failed(base, &error),
    }
}

async fn content(
    dashboard: &Dashboard,
    query: &ListQuery,
    confirmation: &Confirmation,
) -> Result<Markup> {
    let (store, name, privacy) = (&dashboard.store, &*query.name, dashboard.opts.privacy);
    let queue = label::queue(store, name)?;
    let now = output::store_now(store).await?;
    let listing = Listing::read(store, query, now).await?;
    let mut sample = Sample::of_queue(store, name, Sample::JOBS, now).await?;
    let ranking = Ranking::of(&sample);
    let counts = match query.group() {
        Some(group) => {
            sample
                .jobs
                .retain(|listed| listed.job.group.as_deref() == Some(group));
            Counts::of_jobs(&sample.jobs, !sample.is_complete())
        }
        None => Counts::of_queue(store, name, &sample).await?,
    };
    let errors = Errors::read(dashboard, query, &sample).await?;
    let is_search = !query.search().is_empty();
    let exact = if is_search {
        by_id_or_key(store, Some(name), query.search()).await?
    } else {
        Vec::new()
    };
    let active = store.activity().await?;
    let active = active
        .iter()
        .find(|queue| label::from_activity(queue) == name);
    let (is_paused, policy) = (queue.is_paused().await?, queue.policy().await?);
    let held = if policy.hold_on_dead {
        queue.held_groups(groups::MAX_HELD + 1).await?
    } else {
        Vec::new()
    };
    let (progress, paging) = (progress(query, &listing), paging(query, &listing));
    let mut table = JobTable::new(dashboard, listing.jobs).await?;
    table.offers_restart = errors.has_failed_steps();
    let needs_repair = matches!(query.tab, Tab::RETRYING | Tab::DEAD) && !table.is_empty();
    Ok(html! {
        (confirmation.show(name, counts[Status::Dead], dashboard.opts.allow_changes))
        // Searches are too expensive to auto-refresh.
        div.live[!is_search] {
            div.subtitle {
                @if is_paused { span.badge.paused { "paused" } }
                @if let Some(active) = active { (last_hour(active)) }
                @if !policy.is_empty() { span { "Policy: " (policy::show(&policy)) } }
                @if dashboard.opts.allow_changes { (pause_form(name, is_paused)) }
            }
            (groups::held(&held, privacy))
            div.panels {
                @if !privacy.hides() { (groups::ranking(query, &ranking)) }
                (errors.table(now))
            }
            (tabs::show(query, &counts, Some(query.tab)))
            div.toolbar {
                (filter::form(query, privacy, ranking.total > 0))
                // A bulk action ignores the search text, so it would take more than the list shows.
                @if dashboard.opts.allow_changes && !is_search && !table.is_empty() {
                    div.buttons { (errors.bulk_buttons()) @if counts.sum(Status::is_live).at_least > 0 { (cancel_button(dashboard, query)) } }
                }
            }
            (errors.advice())
            @if needs_repair && !dashboard.opts.allow_changes { p.note { "This dashboard is read-only, so it can't repair these jobs." } }
            (search::exact_matches(&exact))
            (progress)
            (table.show(dashboard, Some(query), now))
            (paging)
            @if let Some(active) = active { (activity::show(active)) }
        }
    })
}

fn last_hour(active: &QueueActivity) -> Markup {
    let hour = active.last_hour();
    html! {
        span { "Last hour: " (hour.done) " done, " span.bad[hour.failed() > 0] { (hour.failed()) " failed" } }
        @if let Some(worker) = active.workers.first() { span { "active " (duration(worker.age_s)) " ago" } }
    }
}

fn pause_form(name: &str, is_paused: bool) -> Markup {
    let (action, label) = if is_paused {
        ("resume", "Resume the queue")
    } else {
        ("pause", "Pause the queue")
    };
    html! { form method="post" action=(action) {
        input type="hidden" name="queue" value=(name);
        button type="submit" { (label) }
    } }
}

fn cancel_button(dashboard: &Dashboard, query: &ListQuery) -> Markup {
    let state = match query.tab {
        Tab::All => String::new(),
        Tab::Pending => JobState::Pending.to_string(),
        Tab::Status(Status::Processing) => JobState::Processing.to_string(),
        // A bulk cancel can't select the other states, and would take more than this list.
        Tab::Status(_) => return html! {},
    };
    let target = link(
        "cancel-jobs",
        &[
            ("queue", &query.name),
            ("state", &state),
            ("group", &query.group),
        ],
    );
    html! { @if dashboard.store.engine().has_runs() { a.button href=(target) { "Cancel jobs in bulk…" } } }
}

/// Says what a scan has covered, unless the list speaks for itself.
fn progress(query: &ListQuery, listing: &Listing) -> Markup {
    let (found, examined) = (listing.jobs.len(), output::jobs(listing.examined as u64));
    let which = if query.tab == Tab::All {
        "live or dead".to_owned()
    } else {
        query.tab.to_string()
    };
    html! {
        @if !query.search().is_empty() { p role="status" {
            "Found the text in " (found) " of " (examined) "."
            @if listing.next.is_some() { " Later jobs have not been searched yet." }
        } } @else if listing.is_cut_off() {
            p role="status" { (found) " of the " (examined) " examined match. Later jobs have not been examined yet." }
        } @else if found == 0 { p.empty {
            @if !query.after.is_empty() { "No further " (which) " jobs." }
            @else if query.filters_by_data() { "No " (which) " jobs match this filter." }
            @else if !query.wait.is_empty() || query.older_than > 0 { "No workflows match this filter." }
            @else { "No " (which) " jobs in " bdi { (query.name) } "." }
        } }
    }
}

fn paging(query: &ListQuery, listing: &Listing) -> Markup {
    let is_search = listing.is_cut_off() || !query.search().is_empty();
    html! { p.actions {
        @if !query.after.is_empty() { a href=(query.page_link("")) { "First page" } }
        @if let Some(next) = &listing.next {
            a href=(query.page_link(next)) { @if is_search { "Search further" } @else { "Next page" } }
        }
    } }
}
