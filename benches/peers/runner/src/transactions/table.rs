//! Formats rates, ratios and targets as Markdown.

use std::fmt::{self, Write as _};

use super::measure::Series;
use super::rows::{PEERS, Row, Run};
use super::{Results, Selection, Setup};
use crate::case::Metric;
use crate::peers::Engine;
use crate::table::format_flushes;

const LEGEND: &str = "\
The baseline is the same work written by hand with sqlx, on a minimal table without leases or notifications.
For `handle` with groups or a limit, it is plain `handle`. SQLite always has full durability, and *flushes* are `fsync` calls per operation.
[The benchmark's README](../../benches/peers/README.md#transactions)
describes the command, workloads and setups.
";

/// Formats the published page. Each section has its own `origin`, because it can be refreshed
/// without the others.
pub(super) fn markdown(
    selection: &Selection,
    results: &Results,
    origin: &str,
) -> Result<String, fmt::Error> {
    let mut text = LEGEND.to_owned();
    for &(setup, ref rows) in selection {
        write!(text, "\n## {setup}\n\n{origin}")?;
        let section = Section { setup, results };
        section.write_flush_time(&mut text)?;
        section.write_baselines(&mut text, rows)?;
        section.write_peers(&mut text, rows)?;
        for (run, series) in section.runs() {
            if let Some(error) = &series.error
                && run.library != "before"
            {
                writeln!(text, "\n{run}: {error}.")?;
            }
        }
    }
    Ok(text)
}

/// Formats what only maintainers need: the targets, and the comparison with an earlier release.
pub(super) fn targets(selection: &Selection, results: &Results) -> Result<String, fmt::Error> {
    let mut text = String::new();
    for &(setup, ref rows) in selection {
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
    /// Writes how long the disk really took, so that readers can check the simulation.
    fn write_flush_time(&self, text: &mut String) -> fmt::Result {
        let rounds = self.runs().flat_map(|(_, series)| &series.rounds);
        let mut times = Vec::from_iter(rounds.map(|round| round.flush_millis));
        times.retain(|time| time.is_finite());
        times.sort_by(f64::total_cmp);
        match times.get(times.len() / 2) {
            Some(median) => writeln!(text, "A flush typically took {median:.2} ms."),
            None => Ok(()),
        }
    }

    fn write_baselines(&self, text: &mut String, rows: &[&Row]) -> fmt::Result {
        let has_flushes = self.setup.engine() == Engine::Sqlite;
        text.push_str("\n| workload | baseline | ours | our range | ours ÷ baseline |");
        text.push_str(match has_flushes {
            true => " baseline's flushes | our flushes |\n|---|---:|---:|---:|---:|---:|---:|\n",
            false => "\n|---|---:|---:|---:|---:|\n",
        });
        for row in rows {
            let ours = Some(row.ours);
            let mut cells = vec![
                self.cell(row.baseline()),
                self.cell(ours),
                self.range(row.ours).unwrap_or_default(),
                format_ratio(self.ratio(ours, row.baseline())),
            ];
            if has_flushes {
                cells.extend([row.baseline(), ours].map(|run| format_flushes(self.flushes(run))));
            }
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
            "\n| workload | before | ours ÷ before | ours ÷ baseline | ours ÷ best peer | flushes or latency |\n\
             |---|---:|---:|---|---|---|\n",
        );
        for row in rows {
            let ours = Some(row.ours);
            let cells = [
                self.cell(Some(row.before())),
                format_ratio(self.ratio(ours, Some(row.before()))),
                format_verdict(self.ratio(ours, row.baseline()), row.target(self.setup)),
                format_verdict(self.ratio_to_best_peer(row), Some(row.peer_target())),
                self.limit(row),
            ];
            writeln!(text, "| {} | {} |", row.label, cells.join(" | "))?;
        }
        Ok(())
    }

    /// Formats the row's upper limit on latency or flushes, if it has one.
    fn limit(&self, row: &Row) -> String {
        let ours = Some(row.ours);
        let (measured, limit, unit) = match row.latency_target(self.setup) {
            Some(limit) => (self.value(ours), Some(limit), " ms"),
            None => (self.flushes(ours), row.flush_target(self.setup), ""),
        };
        match measured.zip(limit) {
            Some((value, limit)) if value <= limit => format!("{value:.3}{unit}, met {limit}"),
            Some((value, limit)) => format!("{value:.3}{unit}, **missed** {limit}"),
            None => "–".to_owned(),
        }
    }

    fn runs(&self) -> impl Iterator<Item = (&Run, &Series)> {
        let all = self.results.iter();
        all.filter_map(|((setup, run), series)| (*setup == self.setup).then_some((run, series)))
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

    fn value(&self, run: Option<Run>) -> Option<f64> {
        Some(self.series(run)?.median()?.value)
    }

    /// Returns `None` for latencies, because their worker's flushes are in another process.
    fn flushes(&self, run: Option<Run>) -> Option<f64> {
        let rate = run.filter(|run| run.metric() == Metric::Throughput);
        Some(self.series(rate)?.median()?.flushes)
    }

    fn ratio(&self, one: Option<Run>, other: Option<Run>) -> Option<f64> {
        Some(self.value(one)? / self.value(other)?)
    }

    fn range(&self, run: Run) -> Option<String> {
        let rounds = &self.series(Some(run))?.rounds;
        Some(match rounds.as_slice() {
            [min, .., max] => run.metric().format_range(min.value, max.value),
            _ => "one round".to_owned(),
        })
    }

    fn cell(&self, run: Option<Run>) -> String {
        match run.zip(self.series(run).map(Series::median)) {
            Some((run, Some(median))) => run.metric().format(median.value),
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
