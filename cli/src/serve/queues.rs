//! The page of all queues.

use alkstore::QueueStats;
use axum::http::StatusCode;
use maud::{Markup, html};

use super::Site;
use super::page::{Page, Visit, curve, link, or_error};
use crate::output::{duration, fact};
use crate::{label, policy};

pub(super) async fn show(Visit { site, base }: Visit) -> Page {
    let stats = or_error!(base, site.store.stats().await);
    let has_policies = policy::is_used(&stats.queues);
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
                        @if has_policies {
                            th.number scope="col" { "Waiting" }
                            th.number scope="col" { "Done" }
                        }
                    } }
                    tbody { @for queue in &stats.queues { (queue_row(&site, queue, has_policies)) } }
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

fn queue_row(site: &Site, queue: &QueueStats, has_policies: bool) -> Markup {
    let name = label::of_stats(queue);
    let to = |state| link("queue", &[("name", &name), ("state", state)]);
    let history = site.history().of(&name);
    html! {
        tr {
            th scope="row" {
                a href=(to("pending")) { (name) }
                @if queue.is_paused { " " span.badge { "paused" } }
                @if !queue.policy.is_empty() { div.policy { (policy::show(&queue.policy)) } }
            }
            td { (curve(&history)) }
            td.number { (queue.ready) }
            td.number { (queue.oldest_ready_s.map_or("–".to_owned(), duration)) }
            td.number { (queue.delayed) }
            td.number { a href=(to("processing")) { (queue.processing) } }
            td.number.warn[queue.lapsed.at_least > 0] { (queue.lapsed) }
            td.number.bad[queue.dead.at_least > 0] { a href=(to("dead")) { (queue.dead) } }
            @if has_policies {
                td.number { a href=(to("waiting")) { (queue.waiting) } }
                td.number { a href=(to("done")) { (queue.done) } }
            }
        }
    }
}
