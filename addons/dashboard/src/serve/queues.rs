//! The overview, which answers "is anything wrong?".

use std::collections::BTreeMap;

use alkstore::QueueActivity;
use alkstore_diagnosis::label;
use alkstore_diagnosis::output::{duration, fact, store_now};
use alkstore_diagnosis::scan::{Counts, Status};
use maud::{Markup, html};

use super::list_query::{ListQuery, Tab};
use super::overview::{self, Overview};
use super::page::{Page, RequestContext, or_error};
use super::widgets::cut_list;
use super::{Dashboard, activity, findings};

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let store = &dashboard.store;
    let (report, stats, activity) =
        tokio::join!(dashboard.report(), dashboard.stats(), store.activity());
    let stats = or_error!(base, stats);
    let activity = or_error!(base, activity);
    let now = or_error!(base, store_now(store).await);
    let counts = or_error!(base, Counts::of_queues(store, &stats.queues, now).await);
    let counts = BTreeMap::from_iter(stats.queues.iter().map(label::from_stats).zip(counts));
    let (queues, is_cut) = overview::join(&stats, &activity);
    let content = html! { div.live {
        (findings::show(report.as_deref()))
        @if !activity.is_empty() { (activity::chart(&activity::total(&activity))) }
        @if is_cut { (cut_list("queues", "queues")) }
        @if queues.is_empty() { p.empty { "No queues have jobs or were active in the last day." } } @else {
            div.card.flush { table.queues {
                thead { tr { @for column in ["Queue", "Jobs", "Backlog", "Last hour"] { th scope="col" { (column) } } } }
                tbody { @for (name, queue) in &queues {
                    (row(&dashboard, name, queue, &counts.get(name).copied().unwrap_or_default()))
                } }
            } }
        }
        details #database {
            summary { "Database" }
            dl.facts { @for (name, value) in &stats.facts {
                div.card { dt { (name.trim_end_matches("_bytes").replace('_', " ")) } dd { (fact(name, *value)) } }
            } }
        }
    } };
    Page::new("Queues", base, content)
}

fn row(dashboard: &Dashboard, name: &str, queue: &Overview<'_>, counts: &Counts) -> Markup {
    let list = ListQuery::of(name);
    let history = dashboard.history().of(name);
    let hour = queue
        .activity
        .map(QueueActivity::last_hour)
        .unwrap_or_default();
    let states = Vec::from_iter(
        Status::ALL
            .into_iter()
            .filter(|status| counts[*status].at_least > 0),
    );
    html! { tr {
        th scope="row" {
            a href=(list.link(Tab::All)) { bdi { (name) } }
            @if queue.is_paused() { " " span.badge.paused { "paused" } }
            @if let Some(idle_s) = queue.idle_s() { div.note { "active " (duration(idle_s)) " ago" } }
        }
        td { div.chips {
            @for status in &states {
                a.badge.(status.name()) href=(list.link(Tab::Status(*status))) { (counts[*status]) " " (counts.label(*status)) }
            }
            @if states.is_empty() { span.note { "none" } }
        } }
        td { div.pair {
            @if history.len() > 1 && history.iter().any(|depth| *depth > 0) { (activity::sparkline(&history)) }
            @if let Some(age_s) = queue.oldest_ready_s() { span { "oldest ready for " (duration(age_s)) } }
        } }
        td { @if let Some(activity) = queue.activity { div.pair {
            (activity::bars(&activity.minutes))
            span { (hour.done) " done" @if hour.failed() > 0 { ", " span.bad { (hour.failed()) " failed" } } }
        } } }
    } }
}
