//! The stress test on the reference engine.

use alkstore_contract_tests::reference::ReferenceHarness;
use alkstore_contract_tests::{Harness as _, stops, stress};

#[test]
fn nothing_hangs_and_nothing_is_lost() {
    stress::run::<ReferenceHarness>();
}

#[test]
fn crossings_keep_the_guarantees() {
    stress::crossings::<ReferenceHarness>();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_workers_use_no_attempts() {
    stops::run(&ReferenceHarness::new().await).await;
}
