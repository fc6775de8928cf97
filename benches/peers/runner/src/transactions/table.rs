//! Formats rates, ratios and targets as Markdown.

use std::fmt::{self, Write as _};

use super::measure::Series;
use super::rows::{PEERS, Row, Run};
use super::{Results, Setup};

const LEGEND: &str = "
The figures are medians. The baseline is the same work by hand with sqlx. For `handle` it is a worker that always claims
100 jobs ahead, and for `handle` with groups the row above. [The benchmark's README](../../benches/peers/README.md#transactions) has the command,
the workloads and the set-ups.
";

/// Formats the tables of all set-ups.
pub(super) fn markdown(
    setups: &[Setup],
    rows: &[&Row],
    results: &Results,
) -> Result<String, fmt::Error> {
    let mut text = LEGEND.to_owned();
    for &setup in setups {
        writeln!(text, "\n## {setup}")?;
        let section = Section { setup, results };
        section.write_baselines(&mut text, rows)?;
        section.write_peers(&mut text, rows)?;
    }
    for ((setup, run), series) in results {
        if let Some(error) = &series.error {
            writeln!(text, "\n{setup}: {run}: {error}.")?;
        }
    }
    Ok(text)
}

/// The results of one set-up.
struct Section<'a> {
    setup: Setup,
    results: &'a Results,
}

impl Section<'_> {
    fn write_baselines(&self, text: &mut String, rows: &[&Row]) -> fmt::Result {
        text.push_str(
            "\n| workload | baseline | before | ours | ours, all rounds \
             | before ÷ baseline | ours ÷ baseline | target |\n\
             |---|---:|---:|---:|---:|---:|---:|---|\n",
        );
        for row in rows {
            let (baseline, before, ours) = (row.baseline(), row.before(), Some(row.ours));
            let ratio = self.ratio(ours, baseline);
            let target = row.target(self.setup).map(|target| {
                let status = status(ratio.map(|ratio| ratio >= target));
                format!("≥ {target}: {status}")
            });
            let cells = [
                self.cell(baseline),
                self.cell(before),
                self.cell(ours),
                self.range(row.ours).unwrap_or_default(),
                format_ratio(self.ratio(before, baseline)),
                format_ratio(ratio),
                target.unwrap_or_default(),
            ];
            writeln!(text, "| {} | {} |", row.label, cells.join(" | "))?;
        }
        Ok(())
    }

    fn write_peers(&self, text: &mut String, rows: &[&Row]) -> fmt::Result {
        let mut lines = String::new();
        for row in rows {
            let (ours, peers) = (Some(row.ours), PEERS.map(|peer| row.peer(peer)));
            let measured = peers.iter().filter(|run| self.series(**run).is_some());
            // The best peer is unknown if one of them failed.
            let Some(ratio) = measured
                .map(|run| self.ratio(ours, *run))
                .reduce(|one, other| Some(one?.min(other?)))
            else {
                continue;
            };
            writeln!(
                lines,
                "| {} | {} | {} | {} | ≥ {}: {} |",
                row.label,
                self.cell(ours),
                peers.map(|run| self.cell(run)).join(" | "),
                format_ratio(ratio),
                row.peer_target(),
                status(ratio.map(|ratio| ratio >= row.peer_target()))
            )?;
        }
        if !lines.is_empty() {
            let peers = PEERS.join(" | ");
            writeln!(
                text,
                "\n| workload | ours | {peers} | ours ÷ best | target |"
            )?;
            write!(text, "|---|---:|---:|---:|---:|---:|---|\n{lines}")?;
        }
        Ok(())
    }

    fn series(&self, run: Option<Run>) -> Option<&Series> {
        self.results.get(&(self.setup, run?))
    }

    fn ratio(&self, one: Option<Run>, other: Option<Run>) -> Option<f64> {
        Some(self.series(one)?.median()? / self.series(other)?.median()?)
    }

    fn range(&self, run: Run) -> Option<String> {
        let values = &self.series(Some(run))?.values;
        let [min, max] = [values.first()?, values.last()?].map(|value| run.metric().format(*value));
        Some(format!("{min} to {max}"))
    }

    fn cell(&self, run: Option<Run>) -> String {
        match run.zip(self.series(run).map(Series::median)) {
            Some((run, Some(median))) => run.metric().format(median),
            Some((_, None)) => "failed".to_owned(),
            None => "–".to_owned(),
        }
    }
}

fn format_ratio(ratio: Option<f64>) -> String {
    ratio.map_or_else(|| "–".to_owned(), |ratio| format!("{ratio:.2}"))
}

fn status(is_met: Option<bool>) -> &'static str {
    match is_met {
        Some(true) => "met",
        Some(false) => "**missed**",
        None => "not measured",
    }
}
