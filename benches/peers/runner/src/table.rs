//! Formats the results as Markdown.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use crate::case::{Case, Metric};
use crate::machine::Machine;
use crate::options::Options;
use crate::peers::{Engine, PACKAGES};
use crate::results::{Results, Row};
use crate::targets::{Rule, Verdict};

const LEGEND: &str = "
`ours` is this library, `raw` is plain SQL on minimal tables, and `published` is alkdev/alkstore, the separate project on crates.io.
Each cell shows the median. The two main tables add the range if there were several rounds. An empty cell wasn't measured.
*Lead* is the factor by which `ours` beats the best other library, not counting `raw`, so below 1 we are behind.
A library that was measured once is compared with our result from the first round.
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
    writeln!(text, "Measured on {machine}. Rounds: {}.", options.rounds).ok();
    text.push_str(LEGEND);
    write_tables(&mut text, results).ok();
    text
}

fn write_tables(text: &mut String, results: &Results) -> fmt::Result {
    for engine in Engine::ALL {
        if results.iter().any(|(other, ..)| other == *engine) {
            write_cases(text, results, *engine)?;
            write_notes(text, results, *engine)?;
            write_trickle(text, results, *engine)?;
            write_durability(text, results, *engine)?;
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

/// Writes a table with a row for each case and a column for each peer.
fn write_cases(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    writeln!(text, "\n## {engine}")?;
    let cases = main_cases(results, engine);
    if cases.is_empty() {
        return Ok(());
    }
    let peers: Vec<&str> = PACKAGES
        .iter()
        .map(|package| package.name)
        .filter(|peer| cases.iter().any(|(_, rows)| find(rows, peer).is_some()))
        .collect();
    writeln!(text, "\n| workload | lead | {} |", peers.join(" | "))?;
    writeln!(text, "|---|---:|{}", "---:|".repeat(peers.len()))?;
    for (case, rows) in cases {
        write!(text, "| {case} |")?;
        if let Some(lead) = lead(case.metric, rows) {
            write!(text, " {lead:.2}")?;
        }
        text.push_str(" |");
        for peer in &peers {
            if let Some(row) = find(rows, peer) {
                write!(text, " {}", format_cell(case.metric, row))?;
            }
            text.push_str(" |");
        }
        text.push('\n');
    }
    Ok(())
}

fn find<'a>(rows: &'a [Row], peer: &str) -> Option<&'a Row> {
    rows.iter().find(|row| row.peer == peer)
}

/// Returns the smallest factor by which `ours` is better than another library.
fn lead(metric: Metric, rows: &[Row]) -> Option<f64> {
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
            Some(metric.improvement(own, row.median()?.value))
        })
        .min_by(f64::total_cmp)
}

/// Formats a peer's median, with the range if there were several rounds.
fn format_cell(metric: Metric, row: &Row) -> String {
    let Some(median) = row.median().map(|run| metric.format(run.value)) else {
        return "failed".to_owned();
    };
    let [min, .., max] = row.runs.as_slice() else {
        return median;
    };
    format!("{median} ({})", metric.format_range(min.value, max.value))
}

/// Writes a list of the remarks and errors, with an item for each case that has any.
fn write_notes(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    let mut items = String::new();
    for (case, rows) in main_cases(results, engine) {
        let mut notes = Vec::new();
        for row in rows {
            let remark = note(case, row);
            if !remark.is_empty() {
                notes.push(format!("{}: {remark}", row.peer));
            }
            if let Some(error) = &row.error {
                notes.push(format!("{} failed ({error})", row.peer));
            }
        }
        if !notes.is_empty() {
            writeln!(items, "- **{case}.** {}.", notes.join("; "))?;
        }
    }
    if items.is_empty() {
        return Ok(());
    }
    write!(text, "\nNotes:\n\n{items}")
}

/// Writes the trickle's results, which have several figures each.
fn write_trickle(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    let mut lines = String::new();
    let cases = results
        .iter()
        .filter(|(other, case, _)| *other == engine && case.metric == Metric::CpuTime);
    for (_, case, rows) in cases {
        for row in rows {
            write!(
                lines,
                "| {} | {} | {} ",
                case.per_second, case.processes, row.peer
            )?;
            let statements = row
                .median_of("statements_per_job")
                .map(|count| format!("{count:.1}"));
            write!(lines, "| {} ", statements.as_deref().unwrap_or("–"))?;
            for field in ["server_cpu_ms", "client_cpu_ms", "median_ms", "p99_ms"] {
                let cell = row.median_of(field).map(|time| case.metric.format(time));
                write!(lines, "| {} ", cell.as_deref().unwrap_or("–"))?;
            }
            let rate = row.median_of("per_second").unwrap_or_default();
            let note = match &row.error {
                Some(error) => format!("failed: {}", escape(error)),
                None if rate < 0.9 * f64::from(case.per_second) => {
                    format!("sent only {rate:.0} jobs a second")
                }
                None => String::new(),
            };
            writeln!(lines, "| {} | {note} |", row.runs.len())?;
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    write!(
        text,
        "\n### Jobs that arrive one at a time on {engine}\n\n\
         | jobs a second | worker processes | peer | statements per job | server CPU per job | sender and worker CPU per job \
         | send to start, median | p99 | rounds | |\n\
         |---:|---:|---|---:|---:|---:|---:|---:|---:|---|\n{lines}"
    )
}

/// Returns a remark on a result: other percentiles, other costs, or a backlog that is too small.
fn note(case: &Case, row: &Row) -> String {
    let Some(output) = row.median().map(|run| &run.output) else {
        return String::new();
    };
    if let Some(p999) = output["p999_ms"].as_f64() {
        let median = output["median_ms"].as_f64().unwrap_or(f64::NAN);
        let [median, p999] = [median, p999].map(|time| Metric::Latency.format(time));
        return format!("p50 {median}, p99.9 {p999}");
    }
    if let Some(wal) = output["wal_bytes"].as_f64() {
        let round_trips = output["round_trips"].as_f64().unwrap_or(f64::NAN);
        let wal = Metric::Written.format(wal);
        return format!("WAL {wal}, {round_trips:.2} round trips");
    }
    if let Some(p99) = output["p99_ms"].as_f64() {
        let lost = output["lost"].as_u64().unwrap_or(0);
        let after_call = output["after_call_ms"].as_f64().unwrap_or(f64::NAN);
        let [p99, after_call] = [p99, after_call].map(|time| Metric::Latency.format(time));
        return format!("{after_call} after the call returned, p99 {p99}, {lost} lost");
    }
    match output["behind"].as_u64() {
        // A library that enqueues slowly has a smaller backlog, which makes its result look better.
        Some(behind) if behind * 10 < case.behind as u64 * 9 => format!("only {behind} behind"),
        _ => String::new(),
    }
}

/// Writes the durability settings of each library.
fn write_durability(text: &mut String, results: &Results, engine: Engine) -> fmt::Result {
    writeln!(text, "\nDurability on {engine}:\n")?;
    let mut settings: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (_, _, rows) in results.iter().filter(|(other, ..)| *other == engine) {
        for row in rows {
            let output = row.median().map(|run| &run.output);
            let Some(setting) = output.and_then(|output| output["durability"].as_str()) else {
                continue;
            };
            let known = settings.entry(row.peer).or_default();
            if !known.iter().any(|known| known == setting) {
                known.push(setting.to_owned());
            }
        }
    }
    let mut peers_by_setting: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (peer, settings) in settings {
        peers_by_setting
            .entry(settings.join("; and "))
            .or_default()
            .push(peer);
    }
    for (setting, peers) in peers_by_setting {
        writeln!(text, "- {}: {setting}", peers.join(", "))?;
    }
    Ok(())
}

/// Replaces the separator of table cells.
fn escape(text: &str) -> String {
    text.replace('|', "/")
}
