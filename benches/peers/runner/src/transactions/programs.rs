//! Builds the programs of the transaction workloads.

use std::fs;
use std::path::{Path, PathBuf};

use super::rows::PEERS;
use crate::{Result, cargo};

/// The binaries that a run needs.
pub(super) struct Programs {
    ours: PathBuf,
    before: Option<PathBuf>,
    peers: Option<PathBuf>,
}

impl Programs {
    /// Builds the programs of the given libraries.
    pub(super) fn build(
        folder: &Path,
        mut libraries: impl Iterator<Item = &'static str>,
        before: Option<&Path>,
    ) -> Result<Self> {
        let build = |name| cargo::build(&folder.join(name), &["--locked"]);
        let ours = build("ours")?;
        let package = ours.with_file_name("before");
        let before = before
            .map(|checkout| build_before(folder, checkout, &package))
            .transpose()?;
        let peers = libraries
            .any(|library| PEERS.contains(&library))
            .then(|| build("libraries"))
            .transpose()?;
        Ok(Self {
            ours,
            before,
            peers,
        })
    }

    /// Returns the binary of a library that was given to [`Self::build`].
    pub(super) fn of(&self, library: &str) -> &Path {
        let binary = match library {
            "ours" | "sqlx" => Some(&self.ours),
            "before" => self.before.as_ref(),
            _ => self.peers.as_ref(),
        };
        binary.expect("the program of each planned library is built")
    }
}

/// Builds the sources of `ours` against a checkout, through a manifest in the folder `package`.
fn build_before(folder: &Path, checkout: &Path, package: &Path) -> Result<PathBuf> {
    let checkout = checkout
        .canonicalize()
        .map_err(|error| format!("cannot open {}: {error}", checkout.display()))?;
    let manifest = fs::read_to_string(folder.join("ours/Cargo.toml"))?
        .replace("transactions-ours", "transactions-before")
        .replace("\"../../../../", &format!("\"{}/", checkout.display()))
        .replace("\"../", &format!("\"{}/", folder.display()));
    let main = folder.join("ours/src/main.rs");
    let binary = format!("\n[[bin]]\nname = \"transactions-before\"\npath = {main:?}\n");
    // The copy isn't a member of the peers' workspace, so it has to repeat the profile.
    let workspace = "\n[workspace]\n\n[profile.release]\nlto = \"thin\"\n";
    fs::create_dir_all(package)?;
    fs::write(package.join("Cargo.toml"), manifest + &binary + workspace)?;
    // Both builds get the same versions of their common dependencies.
    fs::copy(folder.join("../Cargo.lock"), package.join("Cargo.lock"))?;
    cargo::build(package, &[])
}
