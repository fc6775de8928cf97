//! Compares work in transactions with the same work by hand, and with other libraries.

mod measure;
mod programs;
mod proxy;
mod rows;
mod setup;
mod table;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use transactions_harness::warm_up;

use crate::machine::{self, Machine};
use crate::options::Options;
use crate::peers::Engine;
use crate::{Result, page};
use measure::Series;
use programs::Programs;
use rows::{Row, Run};
use setup::Databases;

pub(crate) use setup::Setup;

/// Start of the written file.
const HEADER: &str = "<!-- Written by benches/peers/runner. -->\n\n# Comparison: transactions\n\n";

/// The selected rows of each selected set-up.
type Selection = Vec<(Setup, Vec<&'static Row>)>;

/// The results of all rounds.
type Results = BTreeMap<(Setup, Run), Series>;

/// Measures the selected rows in rotation, prints the tables, and writes them to `out`.
pub(crate) fn run(folder: &Path, out: Option<&Path>, options: &Options) -> Result<()> {
    let selection = select(options);
    let setups: Vec<_> = selection.iter().map(|(setup, _)| *setup).collect();
    let plan = plan(&selection, options);
    if plan.is_empty() {
        return Err(
            "the options select no row; see benches/peers/runner/src/transactions/rows.rs".into(),
        );
    }
    let programs = Programs::build(
        folder,
        plan.iter().map(|(_, run)| run.library),
        options.before.as_deref(),
    )?;
    let databases = Databases::start(&setups)?;
    let machine = Machine::describe(databases.server())?;
    let time = Duration::from_secs_f64(options.seconds * options.scale);
    let (start, mut results) = (Instant::now(), Results::new());
    for round in 1..=options.rounds {
        for &(setup, run) in &plan {
            if round > 1 && !options.repeats(run.is_repeated(), start.elapsed()) {
                continue;
            }
            let begun = Instant::now();
            let series = results.entry((setup, run)).or_default();
            let text = match series.measure(programs.of(run.library), run, time, setup, &databases)
            {
                Ok(value) => run.metric().format(value),
                Err(error) => format!("failed: {error}"),
            };
            let (seconds, took) = (start.elapsed().as_secs(), begun.elapsed().as_secs_f64());
            eprintln!("{seconds:3} s, round {round}: {setup}: {run}: {text} (took {took:.1} s)");
        }
    }
    let origin = format!(
        "Measured on {machine}.\nRates are medians of up to {} rounds of {time:?} each, after a warm-up of up to {:.1?}.\nInterleaved groups get {}× these times.\n",
        options.rounds,
        warm_up(time),
        measure::INTERLEAVED_FACTOR,
    );
    let text = table::markdown(&selection, &results, &origin)?;
    print!("{text}{}", table::targets(&selection, &results)?);
    if let Some(commit) = options.before.as_deref().and_then(machine::commit) {
        println!("\n\"Before\" is commit {commit}.");
    }
    if let Some(out) = out {
        std::fs::create_dir_all(out)?;
        page::update(&out.join("transactions.md"), &format!("{HEADER}{text}"))?;
    }
    match results.values().any(|series| series.error.is_some()) {
        true => Err("some measurements failed".into()),
        false => Ok(()),
    }
}

fn select(options: &Options) -> Selection {
    let mut selection = Selection::new();
    for &setup in Setup::value_variants() {
        let mut rows = Vec::from_iter(rows::of(setup));
        rows.retain(|row| options.includes_workload(row.group, row.id));
        if options.includes_setup(setup) && !rows.is_empty() {
            selection.push((setup, rows));
        }
    }
    selection
}

/// Plans one round. A run that several rows need is measured once.
fn plan(selection: &Selection, options: &Options) -> Vec<(Setup, Run)> {
    let mut plan = Vec::new();
    for &(setup, ref rows) in selection {
        for row in rows {
            let before = options.before.is_some().then(|| row.before());
            let peers = rows::PEERS
                .into_iter()
                .filter(|peer| setup.engine() == Engine::Postgres && options.includes_peer(peer));
            let runs = [row.baseline(), Some(row.ours), before].into_iter();
            for run in runs.chain(peers.map(|peer| row.peer(peer))).flatten() {
                if !plan.contains(&(setup, run)) {
                    plan.push((setup, run));
                }
            }
        }
    }
    plan
}
