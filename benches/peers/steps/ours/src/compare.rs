//! Runs the programs in turns and prints the medians.

use std::path::Path;
use std::process::{Command, Stdio};

use alkstore_test_postgres::{PostgresServer, ServerOptions};

use crate::{Result, cargo};

const LIBRARIES: [&str; 4] = ["alkstore", "dbos", "duroxide", "underway"];

pub(crate) fn run(rounds: usize) -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("libraries");
    let (ours, theirs) = (std::env::current_exe()?, cargo::build(&folder, &[])?);
    let options = ServerOptions::new().durable(true);
    let server = PostgresServer::start(&options.setting("max_connections", "300"));
    println!(
        "Runs of ten steps per second; Postgres {}.\n",
        server.version()
    );
    println!(
        "| engine | slots | {} | alkstore / best peer |",
        LIBRARIES.join(" | ")
    );
    println!("|---|---:|---:|---:|---:|---:|---:|");
    for (engine, slots) in [
        ("SQLite", 8),
        ("SQLite", 64),
        ("Postgres", 8),
        ("Postgres", 64),
    ] {
        let server = (engine == "Postgres").then_some(&server);
        let mut rates = LIBRARIES.map(|_| Vec::new());
        for _ in 0..rounds {
            for (library, rates) in LIBRARIES.into_iter().zip(&mut rates) {
                if server.is_none() && matches!(library, "dbos" | "underway") {
                    continue;
                }
                let program = if library == "alkstore" {
                    &ours
                } else {
                    &theirs
                };
                let rate = measure(program, library, server, slots);
                eprintln!("{engine}, {slots} slots, {library}: {rate:.1?}");
                rates.push(rate.ok());
            }
        }
        let failures = rates
            .each_ref()
            .map(|rates| rates.iter().filter(|rate| rate.is_none()).count());
        let medians = rates.map(|rates| median(rates.into_iter().flatten().collect()));
        let best = medians[1..].iter().flatten().copied().fold(0.0, f64::max);
        let cells = Vec::from_iter(medians.iter().zip(failures).map(|(rate, failures)| {
            let rate = rate.map_or("–".to_owned(), |rate| format!("{rate:.0}"));
            match failures {
                0 => rate,
                _ => format!("{rate} ({failures} failed)"),
            }
        }));
        let ratio = medians[0].unwrap_or_default() / best;
        println!(
            "| {engine} | {slots} | {} | {ratio:.1} |",
            cells.join(" | ")
        );
    }
    Ok(())
}

fn median(mut rates: Vec<f64>) -> Option<f64> {
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len() / 2).copied()
}

/// Returns the runs per second of a new process on a new database.
fn measure(
    program: &Path,
    library: &str,
    server: Option<&PostgresServer>,
    slots: u32,
) -> Result<f64> {
    let (folder, database) = (
        tempfile::tempdir()?,
        server.map(PostgresServer::create_database),
    );
    let store = match &database {
        Some(database) => database.url(),
        None => folder.path().join("steps.db").display().to_string(),
    };
    // The README gives the reasons.
    let (runs, slots, connections) = match (library, server) {
        ("alkstore", _) => (2000, slots, 10),
        ("dbos", _) => (400, slots, 10),
        ("duroxide", None) => (64, 2, 5),
        ("duroxide", _) => (64, slots, 10),
        _ => (96, slots, slots * 3),
    };
    let output = Command::new(program)
        .args([library, &store])
        .args([runs, slots, connections].map(|number| number.to_string()))
        .env("DUROXIDE_PG_POOL_MAX", connections.to_string())
        // duroxide logs to stdout.
        .env("RUST_LOG", "off")
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(output.status.to_string().into());
    }
    if let Some(database) = &database {
        // Keeps these writes out of the next measurement.
        database.sql("CHECKPOINT");
    }
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}
