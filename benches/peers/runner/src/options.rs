//! The command line of the runner.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::peers::Engine;
use crate::transactions::Setup;

/// Runs the comparison benchmarks and prints a table of the results.
#[derive(Debug, Parser)]
pub(crate) struct Options {
    /// Number of rounds. The medians are kept.
    #[arg(long, value_name = "N", default_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Measure every library in every round, instead of repeating only the closest competitors.
    /// Ignores `--minutes`.
    #[arg(long)]
    repeat_all: bool,
    /// Skip the remaining repeats after this many minutes. The first round always finishes.
    #[arg(long, default_value = "19.5", value_parser = parse_positive)]
    #[arg(default_value_if("transactions", "true", "14.5"))]
    minutes: f64,
    /// Factor on times, numbers of operations and sizes of backlogs.
    #[arg(long, default_value = "1", value_parser = parse_positive)]
    pub(crate) scale: f64,
    /// Maximum measured time of most measurements, in seconds.
    #[arg(long, default_value = "1", value_parser = parse_positive)]
    #[arg(default_value_if("transactions", "true", "0.75"))]
    pub(crate) seconds: f64,
    /// Measure for a shorter time: one round with a quarter of the times and backlogs.
    #[arg(long, conflicts_with_all = ["rounds", "scale"])]
    quick: bool,
    /// Measure only work in transactions, beside the same work by hand.
    #[arg(long)]
    pub(crate) transactions: bool,
    /// Checkout of the last release to compare with. Its results are only printed.
    #[arg(long, value_name = "FOLDER", requires = "transactions")]
    pub(crate) before: Option<PathBuf>,
    /// Set-ups to measure, separated by commas.
    #[arg(long, value_delimiter = ',', requires = "transactions")]
    setups: Option<Vec<Setup>>,
    /// Folder for the results. Without it, only a run of everything, or of all of one `--engine`,
    /// writes files. They keep the figures of engines and set-ups that weren't measured.
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Folders of the peers to measure, separated by commas. `ours` is always measured.
    #[arg(long, value_delimiter = ',')]
    peers: Option<Vec<String>>,
    /// Workloads or cases to measure, separated by commas.
    #[arg(long, value_delimiter = ',')]
    workloads: Option<Vec<String>>,
    /// Engine to measure.
    #[arg(long)]
    engine: Option<Engine>,
}

/// Scale of a quick run.
const QUICK_SCALE: f64 = 0.25;

impl Options {
    /// Parses the command line of this process. Prints a message and exits if it is invalid.
    pub(crate) fn from_command_line() -> Self {
        Self::parse().resolved()
    }

    /// Applies the options that stand for others.
    fn resolved(self) -> Self {
        match self.quick {
            true => Self {
                rounds: 1,
                scale: QUICK_SCALE,
                ..self
            },
            false => self,
        }
    }

    /// Returns the folder for the results. Only a complete run of at least one engine may write to
    /// `default`, which is in the repository.
    pub(crate) fn out(&self, default: PathBuf) -> Option<PathBuf> {
        let is_partial = self.peers.is_some() || self.workloads.is_some() || self.setups.is_some();
        let is_complete = !is_partial && self.scale >= 1.0;
        self.out.clone().or_else(|| is_complete.then_some(default))
    }

    /// Returns `true` if a measurement is taken again after the first round.
    pub(crate) fn repeats(&self, by_default: bool, elapsed: Duration) -> bool {
        let is_late = elapsed.as_secs_f64() > self.minutes * 60.0;
        if by_default && is_late && !self.repeat_all {
            eprintln!("skipped a repeat, because `--minutes` has passed");
        }
        self.repeat_all || (by_default && !is_late)
    }

    /// Returns `true` if a peer is measured. `ours` is, because the others are compared with it.
    pub(crate) fn includes_peer(&self, package: &str) -> bool {
        package == "ours" || includes(self.peers.as_deref(), package)
    }

    /// Returns `true` if a workload was selected by its own name or by that of its case.
    pub(crate) fn includes_workload(&self, workload: &str, case: &str) -> bool {
        let selected = self.workloads.as_deref();
        includes(selected, workload) || includes(selected, case)
    }

    /// Returns `true` if a set-up is measured.
    pub(crate) fn includes_setup(&self, setup: Setup) -> bool {
        self.includes_engine(setup.engine())
            && self.setups.as_ref().is_none_or(|all| all.contains(&setup))
    }

    /// Returns `true` if an engine is measured.
    pub(crate) fn includes_engine(&self, engine: Engine) -> bool {
        self.engine.is_none_or(|selected| selected == engine)
    }
}

/// Returns `true` if a name was selected, or nothing was.
fn includes(selected: Option<&[String]>, name: &str) -> bool {
    selected.is_none_or(|selected| selected.iter().any(|selected| selected == name))
}

fn parse_positive(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(number) if number > 0.0 => Ok(number),
        _ => Err("it must be a number above zero".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Result<Options, clap::Error> {
        let line = ["peer-runner"].into_iter().chain(line.split_whitespace());
        Options::try_parse_from(line).map(Options::resolved)
    }

    #[test]
    fn the_definition_of_the_command_line_is_valid() {
        Options::command().debug_assert();
    }

    #[test]
    fn without_options_everything_is_measured() {
        let options = parse("").unwrap();
        assert_eq!(options.rounds, 3);
        assert!(options.includes_peer("honker"));
        assert!(options.includes_workload("enqueue", "enqueue-1"));
        assert!(options.includes_engine(Engine::Postgres));
        assert_eq!(options.out("docs".into()), Some("docs".into()));
    }

    #[test]
    fn options_select_a_part() {
        let options = parse("--peers honker,raw --workloads enqueue-16 --engine sqlite").unwrap();
        assert!(options.includes_peer("ours") && options.includes_peer("raw"));
        assert!(!options.includes_peer("effectum"));
        assert!(options.includes_workload("enqueue", "enqueue-16"));
        assert!(!options.includes_workload("enqueue", "enqueue-1"));
        assert!(!options.includes_engine(Engine::Postgres));
        assert_eq!(options.out("docs".into()), None);
    }

    #[test]
    fn a_complete_run_of_one_engine_writes_files() {
        let options = parse("--engine sqlite").unwrap();
        assert_eq!(options.out("docs".into()), Some("docs".into()));
    }

    #[test]
    fn a_quick_run_writes_no_files() {
        let options = parse("--quick").unwrap();
        assert_eq!(options.rounds, 1);
        assert_eq!(options.out("docs".into()), None);
    }

    #[test]
    fn an_invalid_option_is_an_error() {
        for line in [
            "--quick --rounds 2",
            "--rounds 0",
            "--scale 0",
            "--seconds -1",
            "--engine mysql",
            "--setups hosted",
            "--x",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
