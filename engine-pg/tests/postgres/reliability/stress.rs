//! Concurrent calls on runtimes that start and stop.

use alkstore_contract_tests::{Harness as _, stops, stress};

use crate::harness::PostgresHarness;

#[test]
fn concurrent_calls_neither_hang_nor_lose_work() {
    stress::run::<PostgresHarness>();
}

#[test]
fn crossings_keep_the_guarantees() {
    stress::crossings::<PostgresHarness>();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_workers_use_no_attempts() {
    stops::run(&PostgresHarness::new().await).await;
}
