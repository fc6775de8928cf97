//! The dashboard's home page, which lists all queues.

use alkstore::engine::Operate as _;
use alkstore::{Count, QueueActivity};
use maud::{Markup, html};

use super::overview::{self, Overview};
use super::page::{Page, RequestContext, link, or_error, sparkline};
use super::{Dashboard, activity, find, findings};
use crate::output::{duration, fact};
use crate::{policy, waits};

/// The optional columns that any queue needs.
#[derive(Clone, Copy)]
struct Columns {
    policies: bool,
    retrying: bool,
    suspended: bool,
}

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let (report, stats, activity) = tokio::join!(
        dashboard.report(),
        dashboard.stats(),
        dashboard.store.activity()
    );
    let stats = or_error!(base, stats);
    let activity = or_error!(base, activity);
    let queues = overview::join(&stats, &activity);
    let retrying = |name: &str| report.as_ref().and_then(|report| report.retrying(name));
    let columns = Columns {
        retrying: queues.keys().any(|name| retrying(name).is_some()),
        policies: policy::is_used(&stats.queues),
        suspended: dashboard.store.engine().has_repairs() && waits::are_used(&stats.queues),
    };
    let content = html! {
        (find::form(dashboard.opts.privacy))
        div.live {
            (findings::show(report.as_deref()))
            @if queues.is_empty() { p.empty { "No queues have jobs or were active in the last day." } } @else {
                div.scroll { table.queues {
                    (headings(columns))
                    tbody { @for (name, queue) in &queues { (row(&dashboard, name, queue, retrying(name).unwrap_or_default(), columns)) } }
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

fn headings(columns: Columns) -> Markup {
    html! { thead { tr {
        th scope="col" { "Queue" }
        th.chart scope="col" { "Last hour" }
        th.number scope="col" { "Done" br; "in 1 h" }
        th.number scope="col" { "Failed" br; "in 1 h" }
        th.chart scope="col" { "Backlog," br; "10 min" }
        @for column in ["Ready", "Oldest", "Delayed"] {
            th.number scope="col" { (column) }
        }
        @if columns.retrying { th.number scope="col" { "Retrying" } }
        @if columns.suspended { th.number scope="col" { "Suspended" } }
        th.number scope="col" { "Processing" }
        th.number scope="col" { "Lease" br; "expired" }
        th.number scope="col" { "Dead" }
        @if columns.policies {
            th.number scope="col" { "Waiting" }
            th.number scope="col" { "Done," br; "kept" }
        }
    } } }
}

/// Counts the delayed jobs that have no column of their own.
fn delayed(queue: &Overview<'_>, retrying: Count, columns: Columns) -> Count {
    let (delayed, suspended) = if columns.suspended {
        (
            queue.count(waits::only_delayed),
            queue.count(|jobs| jobs.suspended),
        )
    } else {
        (queue.count(|jobs| jobs.delayed), Count::default())
    };
    // A workflow that retries a step is also suspended, so it has already been subtracted. We don't
    // know how many of the retrying jobs are such workflows, so the result may be a lower bound.
    let at_least = delayed.at_least.saturating_sub(retrying.at_least);
    let not_suspended = retrying.at_least.saturating_sub(suspended.at_least);
    let at_most = delayed.at_least.saturating_sub(not_suspended);
    Count {
        at_least,
        is_more: delayed.is_more || at_most > at_least,
    }
}

fn row(
    dashboard: &Dashboard,
    name: &str,
    queue: &Overview<'_>,
    retrying: Count,
    columns: Columns,
) -> Markup {
    let to = |state| link("queue", &[("name", name), ("state", state)]);
    let history = dashboard.history().of(name);
    let hour = queue
        .activity
        .map(QueueActivity::last_hour)
        .unwrap_or_default();
    let lapsed = queue.count(|jobs| jobs.lapsed);
    let dead = queue.count(|jobs| jobs.dead);
    let policy = queue
        .stats
        .map(|stats| &stats.policy)
        .filter(|policy| !policy.is_empty());
    html! {
        tr {
            th scope="row" {
                a href=(to("pending")) { (name) }
                @if queue.is_paused() { " " span.badge { "paused" } }
                @if let Some(idle_s) = queue.idle_s() { div.note { "active " (duration(idle_s)) " ago" } }
                @if let Some(policy) = policy { div.note { (policy::show(policy)) } }
            }
            td.chart { @if let Some(activity) = queue.activity { (activity::bars(activity)) } }
            td.number { (hour.done) }
            td.number.warn[hour.failed() > 0] { (hour.failed()) }
            td.chart { (sparkline(&history)) }
            td.number { (queue.count(|jobs| jobs.ready)) }
            td.number { (queue.oldest_ready_s().map_or("–".to_owned(), duration)) }
            td.number { (delayed(queue, retrying, columns)) }
            @if columns.retrying {
                td.number.warn[retrying.at_least > 0] { a href=(to("retrying")) { (retrying) } }
            }
            @if columns.suspended {
                td.number { a href=(to("suspended")) { (queue.count(|jobs| jobs.suspended)) } }
            }
            td.number { a href=(to("processing")) { (queue.count(|jobs| jobs.processing)) } }
            td.number.warn[lapsed.at_least > 0] { (lapsed) }
            td.number.bad[dead.at_least > 0] { a href=(to("dead")) { (dead) } }
            @if columns.policies {
                td.number { a href=(to("waiting")) { (queue.count(|jobs| jobs.waiting)) } }
                td.number { a href=(to("done")) { (queue.count(|jobs| jobs.done)) } }
            }
        }
    }
}
