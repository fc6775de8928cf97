//! The plots.

use crate::bars::{self, Bar, Panel};
use crate::case::{Case, Metric};
use crate::curves::{self, Axes, Curve};
use crate::peers::Engine;
use crate::results::{Results, Row};

/// Plots the throughput on an engine, and the time of large reads. Returns `None` if nothing was
/// measured.
pub(crate) fn throughput(results: &Results, engine: Engine) -> Option<String> {
    let panels: Vec<_> = results
        .iter()
        .filter(|(other, case, _)| {
            let is_shown = matches!(
                case.metric,
                Metric::Throughput | Metric::Tail | Metric::Written
            );
            *other == engine && (is_shown || case.workload == "read_since")
        })
        .filter_map(|(_, case, rows)| panel(case.to_string(), case, rows))
        .collect();
    let title = format!("{}: throughput", display_name(engine));
    (!panels.is_empty()).then(|| bars::draw(&title, &panels))
}

/// Plots the time from a commit to the wake of a listener.
pub(crate) fn wakes(results: &Results) -> Option<String> {
    let panels: Vec<_> = results
        .iter()
        .filter(|(_, case, _)| case.workload.starts_with("wake_"))
        .filter_map(|(engine, case, rows)| {
            panel(format!("{}: {case}", display_name(engine)), case, rows)
        })
        .collect();
    let title = "From a commit to the wake of a listener: median, with a thin line to the p99";
    (!panels.is_empty()).then(|| bars::draw(title, &panels))
}

/// Plots the time of a claim by the number of ready jobs.
pub(crate) fn backlog(results: &Results, engine: Engine) -> Option<String> {
    let mut curves: Vec<Curve> = Vec::new();
    let cases = results
        .iter()
        .filter(|(other, case, _)| *other == engine && case.workload == "claim_with_ready_behind");
    for (_, _, rows) in cases {
        for row in rows {
            let Some(run) = row.median() else {
                continue;
            };
            // A library that enqueues slowly has fewer ready jobs than planned.
            let Some(behind) = run.output["behind"].as_f64() else {
                continue;
            };
            let point = (behind.max(1.0), run.value);
            match curves.iter_mut().find(|curve| curve.peer == row.peer) {
                Some(curve) => curve.points.push(point),
                None => curves.push(Curve {
                    peer: row.peer,
                    points: vec![point],
                }),
            }
        }
    }
    let title = format!("{}: claim + ack by backlog", display_name(engine));
    let axes = Axes {
        x: "jobs ready behind",
        y: "ms for a claim and its ack (less is better)",
    };
    curves::draw(&title, &axes, &curves)
}

/// Creates the panel of a case, with the best peer first.
fn panel(title: String, case: &Case, rows: &[Row]) -> Option<Panel> {
    let mut bars: Vec<_> = rows
        .iter()
        .filter_map(|row| {
            let run = row.median()?;
            Some(Bar {
                name: row.peer,
                value: run.value,
                // A tail is a p99 itself.
                p99: run.output["p99_ms"].as_f64().filter(|p99| *p99 > run.value),
                text: case.metric.format(run.value),
            })
        })
        .collect();
    bars.sort_by(|one, other| one.value.total_cmp(&other.value));
    let unit = match case.metric {
        Metric::Throughput => {
            bars.reverse();
            "per second, more is better"
        }
        Metric::Latency | Metric::Tail | Metric::CpuTime => "milliseconds, less is better",
        Metric::Written => "bytes, less is better",
        Metric::CpuShare => "per cent, less is better",
    };
    (!bars.is_empty()).then_some(Panel { title, unit, bars })
}

/// Returns the name of an engine in titles.
fn display_name(engine: Engine) -> &'static str {
    match engine {
        Engine::Sqlite => "SQLite",
        Engine::Postgres => "PostgreSQL",
    }
}
