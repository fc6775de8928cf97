//! Sets `cfg(has_postgres)` if tests can get a server. A test can only be ignored at compile time.

#![allow(clippy::print_stdout, reason = "Cargo reads a build script's output")]

use std::env::var_os;

// This is a link to the file in `alkstore-test-postgres`, so both search alike. A checkout on
// Windows may not have links.
#[cfg(unix)]
#[allow(dead_code, reason = "only the search is needed")]
mod binaries;

const FOLDER_VARIABLE: &str = "ALKSTORE_TEST_POSTGRES_BIN";
const URL_VARIABLE: &str = "ALKSTORE_TEST_POSTGRES_URL";

fn main() {
    println!("cargo::rustc-check-cfg=cfg(has_postgres)");
    for variable in [FOLDER_VARIABLE, URL_VARIABLE] {
        println!("cargo::rerun-if-env-changed={variable}");
    }
    if var_os("CARGO_CFG_UNIX").is_some() && has_postgres() {
        println!("cargo::rustc-cfg=has_postgres");
    }
}

fn has_postgres() -> bool {
    // If a variable is wrong, the tests should fail and say so.
    match var_os(FOLDER_VARIABLE) {
        Some(folder) => folder != "none",
        None => var_os(URL_VARIABLE).is_some() || is_installed(),
    }
}

#[cfg(not(unix))]
fn is_installed() -> bool {
    false
}

#[cfg(unix)]
fn is_installed() -> bool {
    if let Ok(found) = binaries::Binaries::find() {
        let initdb = found.command(&[], "initdb");
        println!("cargo::rerun-if-changed={}", initdb.get_program().display());
        return true;
    }
    // Notice a later installation. Cargo reruns the script in every build if a watched path is
    // missing, and watches folders recursively, so we only name folders of programs that exist.
    println!("cargo::rerun-if-env-changed=PATH");
    let path = var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).filter(|folder| folder.ends_with("bin"));
    // A folder that Postgres shares with other software is too large to watch.
    let installations = binaries::INSTALLATIONS
        .iter()
        .filter(|(_, prefix)| prefix.is_empty());
    let installations = installations.map(|(parent, _)| std::path::Path::new("/").join(parent));
    for folder in folders.chain(installations) {
        if folder.is_absolute() && folder.read_dir().is_ok() {
            println!("cargo::rerun-if-changed={}", folder.display());
        }
    }
    false
}
