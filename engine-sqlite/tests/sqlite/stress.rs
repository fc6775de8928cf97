//! The stress test of the contract suite.

use alkstore_contract_tests::{Harness as _, stops, stress};

use crate::harness::SqliteHarness;

#[test]
fn no_call_hangs_and_no_write_is_lost() {
    stress::run::<SqliteHarness>();
}

#[test]
fn crossings_keep_the_guarantees() {
    stress::crossings::<SqliteHarness>();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_workers_use_no_attempts() {
    stops::run(&SqliteHarness::new().await).await;
}
