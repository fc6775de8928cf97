//! The matrix and all other tests on the reference engine. As one program, they compile the library for it once.
#![forbid(unsafe_code)]

mod consumer;
mod deprecated;
#[path = "../../src/support/logs.rs"]
mod logs;
mod model;
mod mutants;
mod scheduler;
mod stress;
mod worker;
mod workflow_log;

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
