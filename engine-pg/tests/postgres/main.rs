//! The contract suite on Postgres, and tests of what only this engine has.
#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these are tests"
)]

mod bouncer;
mod citus;
mod connection;
mod cost;
mod failover;
mod freeze;
mod harness;
mod lock;
#[path = "../../../contract-tests/src/support/logs.rs"]
mod logs;
mod migration;
mod notify;
mod operate;
mod queue;
mod relay;
mod reliability;
#[path = "../../../contract-tests/tests/requeued_children/mod.rs"]
mod requeued_children;
mod scheduler;
mod schema;
mod sql;
mod stream;
mod support;
mod tx;
mod worker;
mod workflow;

use alkstore_all_cases as _;
use alkstore_contract_tests::contract;
use harness::PostgresHarness;

contract! {
    postgres: PostgresHarness,
    static_dispatch: sample,
}
