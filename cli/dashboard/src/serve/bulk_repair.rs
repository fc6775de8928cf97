//! The pages that preview a bulk run-now, requeue or restart, and show its progress.

mod scan;

use alkstore::Job;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};

use self::scan::{Scan, Tally};
use super::error_groups::REQUEUE_REPLAYS;
use super::job_table::JobTable;
use super::list_query::ListQuery;
use super::page::{Page, RequestContext, failed};
use super::tabs::Tabs;
use super::{Dashboard, search};
use crate::outages::{GroupId, Repair};
use crate::{Result, label, output, sagas};

pub(super) fn title(repair: Repair) -> &'static str {
    match repair {
        Repair::RunNow => "Run now",
        Repair::Requeue => "Requeue",
        Repair::Restart => "Restart from the failed step",
    }
}

/// Returns the words for a repair before and after it is done.
fn verbs(repair: Repair) -> (&'static str, &'static str) {
    match repair {
        Repair::RunNow => ("End the backoff of", "Ended the backoff of"),
        Repair::Requeue => ("Requeue", "Requeued"),
        Repair::Restart => ("Restart", "Restarted"),
    }
}

fn effect(repair: Repair) -> &'static str {
    match repair {
        Repair::RunNow => {
            "Each job makes its next try now. If the cause isn't fixed yet, that uses up a try. \
             Pauses, limits and group order still apply."
        }
        Repair::Requeue => {
            "Each job gets a new id and all its attempts again. A workflow keeps its stored steps."
        }
        Repair::Restart => {
            "Each workflow tries its failed step again, with the same step key, and then continues. \
             Earlier steps aren't repeated. Workflows that need a review are skipped, \
             such as those whose key has been used again."
        }
    }
}

pub(super) fn preview_link(queue: &str, repair: Repair, group: Option<GroupId>) -> String {
    Scan::new(queue, repair, group).start_link(repair)
}

pub(super) async fn preview(visit: RequestContext, Query(scan): Query<Scan>) -> Response {
    respond(visit, scan, true).await
}

pub(super) async fn repair(visit: RequestContext, Query(scan): Query<Scan>) -> Response {
    respond(visit, scan, false).await
}

async fn respond(
    RequestContext { dashboard, base }: RequestContext,
    mut scan: Scan,
    is_dry_run: bool,
) -> Response {
    if dashboard.opts.privacy.hides() && scan.filters_by_data() {
        return search::rejection(base).into_response();
    }
    let content = match scan.advance(&dashboard.store, is_dry_run).await {
        Ok((tally, examples)) if is_dry_run => dry_run(&dashboard, &scan, &tally, examples).await,
        Ok((tally, _)) => progress(&dashboard, &scan, &tally).await,
        Err(error) => Err(error),
    };
    let title = format!("{}: {}", title(scan.action), scan.queue);
    match content {
        Ok(content) => Page::new(title, base, content).into_response(),
        Err(error) => failed(base, &error),
    }
}

async fn dry_run(
    dashboard: &Dashboard,
    scan: &Scan,
    tally: &Tally,
    examples: Vec<Job>,
) -> Result<Markup> {
    let now = output::store_now(&dashboard.store).await?;
    let queue = label::queue(&dashboard.store, &scan.queue)?;
    let is_paused = queue.is_paused().await?;
    let has_rolled_back = examples.iter().any(sagas::is_rolled_back);
    let examples = JobTable::read(dashboard, examples).await?;
    let (verb, _) = verbs(scan.action);
    let at_least = if scan.is_finished() { "" } else { "at least " };
    let jobs = format!("{at_least}{}", output::jobs(tally.changed));
    let is_futile = tally.replays_failure > 0;
    Ok(html! {
        @if !dashboard.opts.privacy.hides() { (scan.filter_form()) }
        p role="status" {
            "This would " (verb.to_lowercase()) " " strong { (jobs) } ". Nothing has been changed yet."
            @if !scan.is_finished() {
                " Not all jobs have been examined, but the repair covers them all. "
                a href=(scan.resume_link(tally)) { "Count further" }
            }
        }
        (skipped(tally))
        p { (effect(scan.action)) }
        @if has_rolled_back { p.notice.bad { "A workflow that was rolled back ends as cancelled without running." } }
        @if is_paused { p.notice.bad { "The queue is paused, so these jobs won't run until you resume it." } }
        @if is_futile { div.notice {
            p { strong { "Workflows that died of a failed step: " (tally.replays_failure) "." } " " (REQUEUE_REPLAYS) }
            a.button.primary href=(scan.start_link(Repair::Restart)) { (title(Repair::Restart)) "…" }
        } }
        @if dashboard.opts.allow_changes && (tally.changed > 0 || !scan.is_finished()) {
            form #previewed.actions method="post" action=(scan.start_link(scan.action)) {
                button.primary[!is_futile] { (verb) " " (jobs) }
                a href=(scan.list_link()) { "Back to the queue" }
            }
        } @else {
            p { a href=(scan.list_link()) { "Back to the queue" } }
        }
        @if !examples.is_empty() { h2 { "Examples" } (examples.show(dashboard, None, now)) }
    })
}

async fn progress(dashboard: &Dashboard, scan: &Scan, tally: &Tally) -> Result<Markup> {
    let (_, done) = verbs(scan.action);
    let jobs = output::jobs(tally.changed);
    if !scan.is_finished() {
        return Ok(html! {
            p.notice role="status" { (done) " " (jobs) " so far, of " (tally.examined) " examined." }
            (skipped(tally))
            p { "Keep this page open until it has finished." }
            form #continue.actions method="post" action=(scan.resume_link(tally)) {
                progress aria-label="Repairing" {}
                button { "Continue" }
                a href=(scan.list_link()) { "Stop" }
            }
        });
    }
    // An outage leaves both dead and retrying jobs, so show what is left to repair.
    let now = output::store_now(&dashboard.store).await?;
    let tabs = Tabs::read(&dashboard.store, &scan.queue, now).await?;
    Ok(html! {
        p.notice role="status" { "Finished. " (done) " " (jobs) "." }
        (skipped(tally))
        @if tally.replays_failure > 0 {
            p.notice.bad { "Requeued workflows with a failed step: " (tally.replays_failure) ". " (REQUEUE_REPLAYS) }
        }
        h2 { "The queue now" }
        (tabs.show(&ListQuery::of(&scan.queue), None))
    })
}

fn skipped(tally: &Tally) -> Markup {
    html! { @if !tally.skipped.is_empty() {
        ul { @for (reason, count) in &tally.skipped { li { (count) " skipped: " (reason) } } }
    } }
}
