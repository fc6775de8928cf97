//! Writes the results, the table and the plots.

use std::path::Path;

use serde_json::{Value, json};

use crate::machine::Machine;
use crate::options::Options;
use crate::peers::Engine;
use crate::results::Results;
use crate::{Result, page, plots};

/// Start of the file with the table.
const HEADER: &str = "<!-- Written by benches/peers/runner. -->\n\n# Comparison: all figures\n\n";

/// Writes the table and the plots to a folder. The JSON report isn't published, so it goes to
/// `benches/peers/target` unless `--out` is given.
pub(crate) fn write(
    folder: &Path,
    table: &str,
    results: &Results,
    machine: &Machine,
    options: &Options,
) -> Result<()> {
    std::fs::create_dir_all(folder)?;
    page::update(&folder.join("table.md"), &format!("{HEADER}{table}"))?;
    for engine in Engine::ALL {
        if let Some(plot) = plots::throughput(results, *engine) {
            std::fs::write(folder.join(format!("{engine}-throughput.svg")), plot)?;
        }
    }
    eprintln!("wrote {}", folder.display());
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target");
    if let Some(folder) = options.out(target) {
        std::fs::create_dir_all(&folder)?;
        let json = serde_json::to_string_pretty(&json_report(results, machine, options))?;
        std::fs::write(folder.join("results.json"), json + "\n")?;
    }
    Ok(())
}

/// Returns the medians, with the machine and the options.
fn json_report(results: &Results, machine: &Machine, options: &Options) -> Value {
    let lines: Vec<_> = results
        .iter()
        .flat_map(|(engine, case, rows)| rows.iter().map(move |row| row.json(engine, case)))
        .collect();
    json!({
        "machine": machine.json(),
        "rounds": options.rounds,
        "scale": options.scale,
        "results": lines,
    })
}
