//! Finds the migrations of sqlxmq and passes their path to the program. They are files in the
//! source of the package, not part of the library.

use std::error::Error;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

fn main() -> Result<(), Box<dyn Error>> {
    // Not `--offline`: this also needs the other workspace members' dependencies.
    let output = Command::new(std::env::var("CARGO")?)
        .args(["metadata", "--format-version", "1", "--locked"])
        .args(["--filter-platform", &std::env::var("TARGET")?])
        .output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let migrations = metadata["packages"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|package| package["name"] == "sqlxmq")
        .and_then(|package| package["manifest_path"].as_str())
        .and_then(|manifest| Path::new(manifest).parent())
        .ok_or("sqlxmq is missing in the output of `cargo metadata`")?
        .join("migrations");
    println!("cargo::rerun-if-changed=../workspaces/sqlx-0.8/Cargo.lock");
    println!("cargo::rustc-env=MIGRATIONS={}", migrations.display());
    Ok(())
}
