//! Sets `cfg(has_postgres)` if the tests can get a server. A test can only be ignored at compile
//! time.

#[allow(dead_code, reason = "only the search is needed")]
#[path = "../postgres/src/binaries.rs"]
mod binaries;

use std::env::var_os;

use binaries::{Binaries, FOLDER_VARIABLE};

const URL_VARIABLE: &str = "ALKSTORE_TEST_POSTGRES_URL";

fn main() {
    println!("cargo::rustc-check-cfg=cfg(has_postgres)");
    for variable in [FOLDER_VARIABLE, URL_VARIABLE, "PATH"] {
        println!("cargo::rerun-if-env-changed={variable}");
    }
    if var_os("CARGO_CFG_UNIX").is_some() && has_postgres() {
        println!("cargo::rustc-cfg=has_postgres");
    }
}

fn has_postgres() -> bool {
    // If a variable is wrong, the tests should fail and say so.
    if let Some(folder) = var_os(FOLDER_VARIABLE) {
        return folder != "none";
    }
    if var_os(URL_VARIABLE).is_some() {
        return true;
    }
    let found = Binaries::find();
    match &found {
        Ok(binaries) => {
            let initdb = binaries.command(&[], "initdb");
            println!("cargo::rerun-if-changed={}", initdb.get_program().display());
        }
        // A missing file reruns this script every time, so that it notices a later installation.
        Err(_) => println!("cargo::rerun-if-changed=postgres-is-not-installed"),
    }
    found.is_ok()
}
