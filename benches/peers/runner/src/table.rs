//! Formats the results as Markdown.

use std::fmt::{self, Write as _};

use crate::case::{Case, Metric};
use crate::machine::Machine;
use crate::options::Options;
use crate::peers::Engine;
use crate::results::{Results, Row};
use crate::targets::{Rule, Verdict};

const LEGEND: &str = "\
`ours` is this library, `raw` is plain SQL on minimal tables, and `published` is alkdev/alkstore, the separate project on crates.io.
Payloads are strings of 100 bytes unless a row says JSON. Rates count jobs or events. *Lead* is the factor by which we beat the best other library,
so **below 1 we are behind**. A library that was measured once is compared with our first round.
SQLite uses WAL mode with `synchronous=FULL` unless a row says `NORMAL`. The slow and fast disks are simulated.
*Flushes* are `fsync` calls per job or event. Postgres has `fsync` and `synchronous_commit` on.
[The benchmark's README](../../benches/peers/README.md#workloads) describes the workloads.
";

/// Formats the published page: the machine and each engine's results.
pub(crate) fn markdown(results: &Results, machine: &Machine, options: &Options) -> String {
    let scale = options.scale;
    let mut text = if (scale - 1.0).abs() > f64::EPSILON {
        format!("Reduced run: times and backlogs are multiplied by {scale}. ")
    } else {
        String::new()
    };
    // Writing to a string cannot fail.
    writeln!(text, "Measured on {machine}. Figures are medians of up to {} rounds of {} s, each on a new database.", options.rounds, options.seconds).ok();
    let mut page = LEGEND.to_owned();
    write_tables(&mut page, results, &text).ok();
    page
}

/// Each engine's section has its own `origin`, because it can be refreshed without the other.
fn write_tables(text: &mut String, results: &Results, origin: &str) -> fmt::Result {
    for engine in Engine::ALL {
        if results.iter().any(|(other, ..)| other == *engine) {
            let title = match engine {
                Engine::Sqlite => "SQLite",
                Engine::Postgres => "Postgres",
            };
            write!(text, "\n## {title}\n\n{origin}")?;
            write_cases(text, results, *engine)?;
            write_trickle(text, results, *engine)?;
            write_libraries(text, results, *engine)?;
        }
    }
    Ok(())
}

/// Formats the targets, each with the measured value.
pub(crate) fn targets(results: &Results, verdicts: &[Verdict]) -> Result<String, fmt::Error> {
    let mut text = String::new();
    if verdicts.is_empty() {
        return Ok(text);
    }
    let met = verdicts
        .iter()
        .filter(|verdict| verdict.is_met() == Some(true));
    let unmeasured = verdicts.iter().filter(|verdict| verdict.is_met().is_none());
    writeln!(
        text,
        "\n## Targets\n\n{} of {} met, {} not measured. `raw` is the performance limit.\n\n\
         | engine | workload | ours | measured | target | |\n\
         |---|---|---:|---:|---:|---|",
        met.count(),
        verdicts.len(),
        unmeasured.count(),
    )?;
    // First those that are missed.
    let mut sorted: Vec<_> = verdicts.iter().collect();
    sorted.sort_by_key(|verdict| verdict.is_met().unwrap_or(true));
    for verdict in sorted {
        let Some((case, _)) = results.case(verdict.engine, verdict.case) else {
            continue;
        };
        let ours = results.value(verdict.engine, verdict.case, "ours");
        let ours = ours.map_or_else(|_| "–".to_owned(), |value| case.metric.format(value));
        let (measured, target) = format_target(verdict, case.metric);
        let status = match verdict.is_met() {
            Some(true) => "met",
            Some(false) => "**missed**",
            None => "not measured",
        };
        let engine = verdict.engine;
        writeln!(
            text,
            "| {engine} | {case} | {ours} | {measured} | {target} | {status} |"
        )?;
    }
    Ok(text)
}

/// Formats the measured value and the target in the same way.
fn format_target(verdict: &Verdict, metric: Metric) -> (String, String) {
    let format = |value: f64| match verdict.rule {
        Rule::AtLeast(_, peer) | Rule::AtMost(_, peer) => format!("{value:.2} × {peer}"),
        Rule::AtLeastBest(_) | Rule::BetterThanBest => {
            format!("{value:.2} × better than the best other library")
        }
        Rule::AtMostOneNth(peer, _) => format!("{peer} / {value:.2}"),
        Rule::Flat(_) => format!("{value:.2} × that with 1 k"),
        Rule::StartsWithin(_) => format!("{} to start", Metric::Latency.format(value)),
        Rule::Statements(_) => format!("{value:.2} statements per job"),
        Rule::Below(_) => metric.format(value),
    };
    let (sign, bound) = match verdict.rule {
        Rule::AtLeast(bound, _) | Rule::AtLeastBest(bound) => ("≥", bound),
        Rule::BetterThanBest => (">", 1.0),
        Rule::AtMostOneNth(_, bound)
        | Rule::AtMost(bound, _)
        | Rule::Flat(bound)
        | Rule::StartsWithin(bound)
        | Rule::Statements(bound)
        | Rule::Below(bound) => ("≤", bound),
    };
    let measured = match &verdict.measured {
        Ok(value) => format(*value),
        Err(reason) => escape(reason),
    };
    (measured, format!("{sign} {}", format(bound)))
}

/// Returns an engine's cases, except for the trickle, which has its own table.
fn main_cases(results: &Results, engine: Engine) -> Vec<(&Case, &[Row])> {
    results
        .iter()
        .filter(|(other, case, _)| *other == engine && case.metric != Metric::CpuTime)
        .map(|(_, case, rows)| (case, rows))
        .collect()
}

/// Writes a table with a row for each case: our result, the best other one, and the upper bound.
fn write_cases(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    text.push_str("\n| Workload | ours | Best other | raw | Lead |\n|---|--:|--:|--:|--:|\n");
    for (case, rows) in main_cases(results, engine) {
        let [ours, raw] = ["ours", "raw"].map(|peer| {
            find(rows, peer).map_or_else(|| "–".to_owned(), |row| format_median(case, row))
        });
        let (best, lead) = match closest(case.metric, rows) {
            Some((row, lead)) => (
                format!("{}<br>{}", format_median(case, row), row.peer),
                format!("{lead:.2}"),
            ),
            None => ("–".to_owned(), "–".to_owned()),
        };
        writeln!(text, "| {case} | {ours} | {best} | {raw} | {lead} |")?;
    }
    Ok(())
}

fn find<'a>(rows: &'a [Row], peer: &str) -> Option<&'a Row> {
    rows.iter().find(|row| row.peer == peer)
}

/// Returns the other library that we lead by the smallest factor, and that factor.
fn closest(metric: Metric, rows: &[Row]) -> Option<(&Row, f64)> {
    let ours = find(rows, "ours")?;
    rows.iter()
        .filter(|row| row.is_other_library())
        .filter_map(|row| {
            // The disk's speed drifts, so only results from the same rounds are comparable.
            let own = if row.runs.len() == 1 {
                ours.first?
            } else {
                ours.median()?.value
            };
            Some((row, metric.improvement(own, row.median()?.value)))
        })
        .min_by(|(_, one), (_, other)| one.total_cmp(other))
}

fn format_median(case: &Case, row: &Row) -> String {
    // A non-breaking space keeps the unit on the number's line.
    row.median().map_or_else(
        || "failed".to_owned(),
        |run| case.metric.format(run.value).replace(' ', "\u{a0}"),
    )
}

/// Formats a number of flushes per operation.
pub(crate) fn format_flushes(flushes: Option<f64>) -> String {
    flushes.map_or_else(|| "–".to_owned(), |flushes| format!("{flushes:.3}"))
}

/// Writes a table with a row for each case and library.
fn write_libraries(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    text.push_str("\n### Every library\n\n| Workload | Library | Median | Range |");
    text.push_str(match engine {
        Engine::Sqlite => " Flushes |\n|---|---|--:|---|--:|\n",
        Engine::Postgres => "\n|---|---|--:|---|\n",
    });
    for (case, rows) in main_cases(results, engine) {
        let mut label = case.to_string();
        for row in rows {
            let range = match row.runs.as_slice() {
                [] => String::new(),
                [_] => "one round".to_owned(),
                [min, .., max] => case.metric.format_range(min.value, max.value),
            };
            let remark = remark(case, row)
                .map(|remark| format!(" ({remark})"))
                .unwrap_or_default();
            let (label, median) = (std::mem::take(&mut label), format_median(case, row));
            write!(
                text,
                "| {label} | {}{remark} | {median} | {range} |",
                row.peer
            )?;
            if engine == Engine::Sqlite {
                write!(
                    text,
                    " {} |",
                    format_flushes(row.median_of("flushes_per_operation"))
                )?;
            }
            text.push('\n');
        }
    }
    Ok(())
}

/// Writes the trickle's results, which have several figures each.
fn write_trickle(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    let mut lines = String::new();
    let cases = results
        .iter()
        .filter(|(other, case, _)| *other == engine && case.metric == Metric::CpuTime);
    for (_, case, rows) in cases {
        for row in rows {
            let server = row.median_of("server_cpu_ms").unwrap_or_default();
            let cells = [
                row.median_of("statements_per_job"),
                row.median_of("client_cpu_ms").map(|client| client + server),
                row.median_of("median_ms"),
                row.median_of("p99_ms"),
            ];
            let cells = cells
                .map(|cell| cell.map_or_else(|| "–".to_owned(), |value| format!("{value:.1}")));
            let remark = remark(case, row)
                .map(|remark| format!(" ({remark})"))
                .unwrap_or_default();
            writeln!(
                lines,
                "| {case} | {}{remark} | {} |",
                row.peer,
                cells.join(" | ")
            )?;
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    write!(
        text,
        "\n### Jobs that arrive one at a time\n\n\
         The workers get 20 jobs a second, or 200 if they are busy. Statements and CPU time are per job, for the server, sender and workers together.\n\
         The median and p99 are the time from send to start. All times are in milliseconds.\n\n\
         | Workers | Library | Statements | CPU | Median | p99 |\n|---|---|--:|--:|--:|--:|\n{lines}"
    )
}

/// Returns an error, or the way in which a library had an easier load than planned.
fn remark(case: &Case, row: &Row) -> Option<String> {
    if let Some(error) = &row.error {
        return Some(format!("failed: {}", escape(error)));
    }
    let output = &row.median()?.output;
    if case.is_fleet() {
        let rate = output["per_second"].as_f64()?;
        return (rate < 0.9 * f64::from(case.per_second)).then(|| format!("only {rate:.0} /s"));
    }
    let behind = output["behind"].as_u64()?;
    (behind * 10 < case.behind as u64 * 9).then(|| format!("only {behind} behind"))
}

/// Replaces the separator of table cells.
fn escape(text: &str) -> String {
    text.replace('|', "/")
}
