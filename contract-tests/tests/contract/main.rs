//! The matrix and all other tests on the reference engine. As one program, they compile the library for it once.
#![forbid(unsafe_code)]

mod consumer;
mod deprecated;
mod log;
mod model;
mod mutants;
mod scheduler;
mod stress;
mod worker;
mod workflow_log;

use std::collections::BTreeSet;
use std::sync::LazyLock;

use alkstore_all_cases as _;
use alkstore_contract_tests::reference::ReferenceHarness;
use alkstore_contract_tests::{cases, contract};
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

contract!(reference: ReferenceHarness, only: boxed);

#[test]
fn every_case_has_a_name_of_its_own() {
    let names = cases();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

/// Sends the log of this thread to a subscriber.
fn log_to(subscriber: impl tracing::Subscriber + Send + Sync) -> DefaultGuard {
    // With only one dispatcher, a call site that another test reaches first stays disabled.
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
    LazyLock::force(&SECOND);
    tracing::subscriber::set_default(subscriber)
}
