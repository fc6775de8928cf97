//! A queue's throughput chart and worker table.

use alkstore::{AttemptCounts, QueueActivity};
use maud::{Markup, html};

use crate::output::duration;

/// Draws a bar for each minute, with the failed attempts on top.
pub(super) fn bars(activity: &QueueActivity) -> Markup {
    let peak = peak(activity).max(1);
    let hour = activity.last_hour();
    // A minimum height of 5% keeps a single failure visible among thousands of successes.
    let height = |count: i64| {
        if count > 0 {
            5 + count.saturating_mul(90) / peak
        } else {
            0
        }
    };
    html! {
        svg.bars viewBox={ "0 0 " (activity.minutes.len()) " 100" } preserveAspectRatio="none" role="img"
            aria-label={ "in the last hour: " (summary(hour)) } {
            @for (x, minute) in activity.minutes.iter().enumerate() {
                @let (done, failed) = (height(minute.done), height(minute.failed()));
                @if done + failed > 0 { g {
                    title { (activity.minutes.len() - 1 - x) " min ago: " (summary(*minute)) }
                    rect x=(x) y=(100 - done) width="0.8" height=(done) {}
                    @if failed > 0 { rect.failed x=(x) y=(100 - done - failed) width="0.8" height=(failed) {} }
                } }
            }
        }
    }
}

fn peak(activity: &QueueActivity) -> i64 {
    let totals = activity
        .minutes
        .iter()
        .map(|minute| minute.done.saturating_add(minute.failed()));
    totals.max().unwrap_or(0)
}

fn summary(counts: AttemptCounts) -> String {
    format!("{} done, {} failed", counts.done, counts.failed())
}

/// Shows the last hour of a queue, and its workers.
pub(super) fn show(activity: &QueueActivity) -> Markup {
    let hour = activity.last_hour();
    html! { div.activity {
        figure {
            figcaption {
                "Last hour: " span.done { (hour.done) " done" } ", "
                span.bad[hour.failed() > 0] { (hour.failed()) " failed" } " "
                span.note { "up to " (peak(activity)) " a minute" }
            }
            (bars(activity))
            div.axis.note { span { "60 min ago" } span { "now" } }
        }
        div.scroll { table {
            thead { tr {
                th scope="col" { "Worker" }
                @for column in ["Done", "Failed", "Active"] { th.number scope="col" { (column) } }
            } }
            tbody { @for worker in &activity.workers { tr {
                td { (worker.name) }
                td.number { (worker.attempts.done) }
                td.number { (worker.attempts.failed()) }
                td.number { (duration(worker.age_s)) " ago" }
            } } }
        } }
    } }
}
