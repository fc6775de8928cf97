//! The matrix and all other tests on the reference engine. As one program, they compile the library for it once.
#![forbid(unsafe_code)]

mod consumer;
mod minimal;
mod model;
mod mutants;
mod scheduler;
mod stress;
mod subscribers;
mod worker;
mod workflow_log;

use alkstore_contract_tests::logs;
use std::collections::BTreeSet;

use alkstore_all_cases as _;
use alkstore_contract_tests::reference::ReferenceHarness;
use alkstore_contract_tests::{cases, contract};

contract!(reference: ReferenceHarness, only: boxed);

#[test]
fn every_case_has_a_name_of_its_own() {
    let names = cases();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

/// A mutant's test passes because a case fails, so its output has that case's explanation.
#[test]
fn a_failing_case_says_what_it_checks() -> std::io::Result<()> {
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(["--exact", "mutants::PayloadTruncated", "--nocapture"])
        .output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        text.contains(" checks:\n") && text.contains("Guarantees: P"),
        "{text}"
    );
    Ok(())
}
