//! Charts of throughput, failures and backlog, and a queue's workers.

use alkstore::{AttemptCounts, QueueActivity};
use alkstore_diagnosis::output::duration;
use maud::{Markup, html};

/// Adds up the minutes of several queues.
pub(super) fn total(queues: &[QueueActivity]) -> Vec<AttemptCounts> {
    let mut minutes =
        vec![AttemptCounts::default(); queues.first().map_or(0, |queue| queue.minutes.len())];
    for queue in queues {
        for (sum, minute) in minutes.iter_mut().zip(&queue.minutes) {
            *sum += *minute;
        }
    }
    minutes
}

/// Draws the last hour, with axes and a legend.
pub(super) fn chart(minutes: &[AttemptCounts]) -> Markup {
    let (hour, top) = (sum(minutes), round_up(peak(minutes)));
    html! { figure.chart.card {
        figcaption {
            h2 { "Attempts per minute" }
            span.key.done { (hour.done) " done" }
            span.key.failed { (hour.failed()) " failed" }
            span.note { "in the last hour" }
        }
        div.scale.note aria-hidden="true" { span { (top) } span { (top / 2) } span { "0" } }
        (bars_up_to(minutes, top))
        div.axis.note aria-hidden="true" { @for label in ["60 min ago", "45", "30", "15", "now"] { span { (label) } } }
    } }
}

/// Draws the last hour at the size of a table cell.
pub(super) fn bars(minutes: &[AttemptCounts]) -> Markup {
    bars_up_to(minutes, peak(minutes).max(1))
}

/// Draws a bar for each minute, with the failed attempts at its foot.
fn bars_up_to(minutes: &[AttemptCounts], top: i64) -> Markup {
    // A minimum height keeps a single failure visible among thousands of successes.
    let height = |count: i64| {
        if count > 0 {
            (count.saturating_mul(100) / top).max(3)
        } else {
            0
        }
    };
    html! {
        svg.bars viewBox={ "0 0 " (minutes.len()) " 100" } preserveAspectRatio="none" role="img"
            aria-label={ "in the last hour: " (summary(sum(minutes))) } {
            @for (x, minute) in minutes.iter().enumerate() {
                @let (done, failed) = (height(minute.done), height(minute.failed()));
                @if done + failed > 0 { g {
                    title { (minutes.len() - 1 - x) " min ago: " (summary(*minute)) }
                    rect x=(x) y=(100 - done - failed) width="0.8" height=(done) {}
                    @if failed > 0 { rect.failed x=(x) y=(100 - failed) width="0.8" height=(failed) {} }
                } }
            }
        }
    }
}

fn sum(minutes: &[AttemptCounts]) -> AttemptCounts {
    let mut sum = AttemptCounts::default();
    minutes.iter().for_each(|minute| sum += *minute);
    sum
}

fn peak(minutes: &[AttemptCounts]) -> i64 {
    let totals = minutes
        .iter()
        .map(|minute| minute.done.saturating_add(minute.failed()));
    totals.max().unwrap_or(0)
}

/// Returns a round number for the top of an axis. It is even, so that the middle is a whole number too.
fn round_up(peak: i64) -> i64 {
    let mut tops = (0..18).flat_map(|power| [2, 4, 6, 10].map(|digit| digit * 10_i64.pow(power)));
    tops.find(|top| *top >= peak).unwrap_or(peak)
}

fn summary(counts: AttemptCounts) -> String {
    format!("{} done, {} failed", counts.done, counts.failed())
}

/// Draws a sparkline of a queue's backlog.
pub(super) fn sparkline(numbers: &[u64]) -> Markup {
    const WIDTH: f64 = 120.0;
    const HEIGHT: f64 = 24.0;
    let peak = numbers.iter().copied().max().unwrap_or(0).max(1);
    #[expect(clippy::cast_precision_loss, reason = "a pixel has fewer digits")]
    let points = numbers.iter().enumerate().map(|(index, number)| {
        let x = WIDTH * index as f64 / (numbers.len() - 1).max(1) as f64;
        let y = HEIGHT - 1.0 - (HEIGHT - 2.0) * *number as f64 / peak as f64;
        format!("{x:.1},{y:.1}")
    });
    let points: Vec<_> = points.collect();
    let last = numbers.last().copied().unwrap_or(0);
    let label = format!("waiting jobs in the last ten minutes: now {last}, at most {peak}");
    html! {
        svg.curve viewBox="0 0 120 24" preserveAspectRatio="none" role="img" aria-label=(label) {
            title { (label) }
            polyline points=(points.join(" ")) {}
        }
    }
}

/// Shows the last hour of a queue, and its workers.
pub(super) fn show(activity: &QueueActivity) -> Markup {
    html! { div.panels.activity {
        (chart(&activity.minutes))
        div.scroll tabindex="0" role="region" aria-label="Workers" { table {
            thead { tr {
                th scope="col" { "Worker" }
                @for column in ["Done", "Failed", "Active"] { th.number scope="col" { (column) } }
            } }
            tbody { @for worker in &activity.workers { tr {
                td { bdi { (worker.name) } }
                td.number { (worker.attempts.done) }
                td.number { (worker.attempts.failed()) }
                td.number { (duration(worker.age_s)) " ago" }
            } } }
        } }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_axis_ends_at_a_round_number() {
        assert_eq!([0, 3, 10, 11, 601].map(round_up), [2, 4, 10, 20, 1000]);
    }
}
