//! Formats rates, ratios and targets as Markdown.

use std::fmt::{self, Write as _};

use super::measure::Series;
use super::rows::{PEERS, Row, Run};
use super::{Results, Setup};

const LEGEND: &str = "
The baseline is the same work written by hand with sqlx, on a minimal table without leases or notifications.
For `handle` with groups or a limit, it is plain `handle`. [The benchmark's README](../../benches/peers/README.md#transactions)
describes the command, workloads and setups.
";

/// Formats the published page.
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
        if let Some(error) = &series.error
            && run.library != "before"
        {
            writeln!(text, "\n{setup}: {run}: {error}.")?;
        }
    }
    Ok(text)
}

/// Formats what only maintainers need: the targets, and the comparison with an earlier release.
pub(super) fn targets(
    setups: &[Setup],
    rows: &[&Row],
    results: &Results,
) -> Result<String, fmt::Error> {
    let mut text = String::new();
    for &setup in setups {
        writeln!(text, "\n## Targets: {setup}")?;
        Section { setup, results }.write_targets(&mut text, rows)?;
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
            "\n| workload | baseline | ours | our range | ours ÷ baseline |\n\
             |---|---:|---:|---:|---:|\n",
        );
        for row in rows {
            let ours = Some(row.ours);
            let cells = [
                self.cell(row.baseline()),
                self.cell(ours),
                self.range(row.ours).unwrap_or_default(),
                format_ratio(self.ratio(ours, row.baseline())),
            ];
            writeln!(text, "| {} | {} |", row.label, cells.join(" | "))?;
        }
        Ok(())
    }

    fn write_peers(&self, text: &mut String, rows: &[&Row]) -> fmt::Result {
        let mut lines = String::new();
        for row in rows.iter().filter(|row| !self.peers(row).is_empty()) {
            writeln!(
                lines,
                "| {} | {} | {} | {} |",
                row.label,
                self.cell(Some(row.ours)),
                PEERS.map(|peer| self.cell(row.peer(peer))).join(" | "),
                format_ratio(self.ratio_to_best_peer(row))
            )?;
        }
        if !lines.is_empty() {
            let peers = PEERS.join(" | ");
            writeln!(text, "\n| workload | ours | {peers} | ours ÷ best |")?;
            write!(text, "|---|---:|---:|---:|---:|---:|\n{lines}")?;
        }
        Ok(())
    }

    fn write_targets(&self, text: &mut String, rows: &[&Row]) -> fmt::Result {
        text.push_str(
            "\n| workload | before | ours ÷ before | ours ÷ baseline | ours ÷ best peer |\n\
             |---|---:|---:|---|---|\n",
        );
        for row in rows {
            let ours = Some(row.ours);
            let cells = [
                self.cell(Some(row.before())),
                format_ratio(self.ratio(ours, Some(row.before()))),
                format_verdict(self.ratio(ours, row.baseline()), row.target(self.setup)),
                format_verdict(self.ratio_to_best_peer(row), Some(row.peer_target())),
            ];
            writeln!(text, "| {} | {} |", row.label, cells.join(" | "))?;
        }
        Ok(())
    }

    /// Returns the runs of the other libraries that were measured for a row.
    fn peers(&self, row: &Row) -> Vec<Run> {
        let runs = PEERS.into_iter().filter_map(|peer| row.peer(peer));
        runs.filter(|run| self.series(Some(*run)).is_some())
            .collect()
    }

    /// Returns `None` if a peer failed, because the best one is then unknown.
    fn ratio_to_best_peer(&self, row: &Row) -> Option<f64> {
        self.peers(row)
            .into_iter()
            .map(|run| self.ratio(Some(row.ours), Some(run)))
            .reduce(|one, other| Some(one?.min(other?)))?
    }

    fn series(&self, run: Option<Run>) -> Option<&Series> {
        self.results.get(&(self.setup, run?))
    }

    fn ratio(&self, one: Option<Run>, other: Option<Run>) -> Option<f64> {
        Some(self.series(one)?.median()? / self.series(other)?.median()?)
    }

    fn range(&self, run: Run) -> Option<String> {
        let values = &self.series(Some(run))?.values;
        Some(match values.as_slice() {
            [min, .., max] => run.metric().format_range(*min, *max),
            _ => "one round".to_owned(),
        })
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

fn format_verdict(ratio: Option<f64>, target: Option<f64>) -> String {
    match ratio.zip(target) {
        Some((ratio, target)) if ratio >= target => format!("{ratio:.2}, met {target}"),
        Some((ratio, target)) => format!("{ratio:.2}, **missed** {target}"),
        None => format_ratio(ratio),
    }
}
