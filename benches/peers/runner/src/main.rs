//! Runs the comparison benchmarks: builds every peer, measures them in rotation, checks the
//! targets, and writes a table, the results and plots.
//!
//! ```sh
//! cargo run --release --manifest-path benches/peers/runner/Cargo.toml -- --rounds 3
//! ```
//!
//! Within a round the peers are measured in rotation, so that other load on the machine affects all
//! of them. Each measurement has a new database.

#![forbid(unsafe_code)]

mod bars;
mod cargo;
mod case;
mod files;
mod machine;
mod measure;
mod options;
mod page;
mod peers;
mod plots;
mod results;
mod table;
mod targets;
mod transactions;

use std::path::Path;
use std::time::Instant;

use alkstore_test_postgres::{PostgresServer, ServerOptions};

use case::Case;
use machine::Machine;
use options::Options;
use peers::{Engine, Package, Peer};
use results::Results;

/// Any error. The runner only prints it.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A result with any error.
type Result<T, E = BoxError> = std::result::Result<T, E>;

fn main() {
    if let Err(error) = run(&Options::from_command_line()) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run(options: &Options) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folder = folder.parent().ok_or("the package has no parent folder")?;
    let root = folder
        .ancestors()
        .nth(2)
        .ok_or("the package is not in `benches/peers`")?;
    if options.transactions {
        let out = options.out(root.join("docs/benchmarks"));
        return transactions::run(&folder.join("transactions"), out.as_deref(), options);
    }
    let peers = build(folder, options);
    let needs_postgres = peers
        .iter()
        .any(|(package, _)| package.runs_on(Engine::Postgres))
        && options.includes_engine(Engine::Postgres);
    // Unlike on servers for tests, a commit waits for the disk.
    let server = needs_postgres.then(|| PostgresServer::start(&ServerOptions::new().durable(true)));
    let machine = Machine::describe(server.as_ref())?;

    let results = measure_all(options, &peers, server.as_ref());
    let table = table::markdown(&results, &machine, options);
    if let Some(out) = options.out(root.join("docs/benchmarks")) {
        files::write(&out, &table, &results, &machine, options)?;
    }
    // Targets are for maintainers, so they stay out of the published files.
    print!(
        "{table}{}",
        table::targets(&results, &targets::check(&results))?
    );
    let mut rows = results.iter().flat_map(|(.., rows)| rows);
    if rows.any(|row| row.error.is_some()) {
        return Err("some measurements failed; see the table".into());
    }
    Ok(())
}

/// A built peer, or the error of its build.
type Built = Result<Peer, String>;

/// Builds the selected peers. If a build fails, the other peers are still measured.
fn build(folder: &Path, options: &Options) -> Vec<(&'static Package, Built)> {
    let selected = peers::PACKAGES
        .iter()
        .filter(|package| options.includes_peer(package.name))
        .filter(|package| {
            let mut engines = Engine::ALL.iter();
            engines.any(|&engine| options.includes_engine(engine) && package.runs_on(engine))
        });
    selected
        .map(|package| {
            eprintln!("building {}", package.name);
            let peer = Peer::build(folder, package).map_err(|error| error.to_string());
            if let Err(error) = &peer {
                eprintln!("{error}");
            }
            (package, peer)
        })
        .collect()
}

/// A planned measurement.
struct Step<'a> {
    round: u32,
    engine: Engine,
    case: &'a Case,
    package: &'static Package,
    peer: &'a Built,
}

/// Runs all measurements.
fn measure_all(
    options: &Options,
    peers: &[(&'static Package, Built)],
    server: Option<&PostgresServer>,
) -> Results {
    let cases = Case::all(options);
    let steps = plan(options, peers, &cases);
    let (start, count) = (Instant::now(), steps.len());
    let mut results = Results::default();
    // Counting statements takes time, so only the fleets pay for it.
    let counting = ServerOptions::new()
        .durable(true)
        .setting("shared_preload_libraries", "pg_stat_statements");
    let counting = server
        .filter(|_| cases.iter().any(Case::is_fleet))
        .map(|_| PostgresServer::start(&counting));
    for (number, step) in steps.into_iter().enumerate() {
        let (engine, case, name) = (step.engine, step.case, step.package.name);
        let is_repeated = case.is_repeated(engine, name, &results);
        if step.round > 1 && !options.repeats(is_repeated, start.elapsed()) {
            continue;
        }
        let (seconds, number, round) = (start.elapsed().as_secs(), number + 1, step.round);
        let (minutes, seconds) = (seconds / 60, seconds % 60);
        eprint!(
            "{minutes:2}:{seconds:02} {number}/{count} round {round}: {engine} {case}, {name}: "
        );
        let begun = Instant::now();
        let result = match step.peer {
            Ok(peer) if case.is_fleet() => measure::measure(peer, engine, case, counting.as_ref()),
            Ok(peer) => measure::measure(peer, engine, case, server),
            Err(error) => Err(error.as_str().into()),
        };
        let took = begun.elapsed().as_secs_f64();
        match result {
            Ok(result) => {
                eprintln!("{} (took {took:.1} s)", case.metric.format(result.value));
                results.add(engine, case, name, result);
            }
            // The error is shown in the table, and the other peers are still measured.
            Err(error) => {
                eprintln!("failed after {took:.1} s: {error}");
                results.add_error(engine, case, name, &error.to_string());
            }
        }
    }
    results
}

/// Plans all measurements in order, including repeats that the first round may make unnecessary.
fn plan<'a>(
    options: &Options,
    peers: &'a [(&'static Package, Built)],
    cases: &'a [Case],
) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    for round in 1..=options.rounds {
        for &engine in Engine::ALL {
            for case in cases {
                for (package, peer) in peers {
                    let is_supported = peer.as_ref().is_ok_and(|peer| peer.supports(engine, case));
                    // A failed build is reported once for each case, so that the table shows it.
                    let has_failed = peer.is_err() && round == 1;
                    if options.includes_engine(engine)
                        && package.runs_on(engine)
                        && case.is_for(engine, package.name)
                        && (is_supported || has_failed)
                    {
                        steps.push(Step {
                            round,
                            engine,
                            case,
                            package,
                            peer,
                        });
                    }
                }
            }
        }
    }
    steps
}
