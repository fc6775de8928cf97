//! Every contract case with static dispatch. It is slow to compile, so it only runs on request:
//! `cargo test --workspace --test static_matrix static_dispatch::`.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a panic is how a test fails, in its helpers too"
)]
#![allow(dead_code, reason = "the other tests use the rest of these modules")]

#[path = "sqlite/harness.rs"]
mod harness;
#[path = "sqlite/support.rs"]
mod support;

alkstore_contract_tests::contract!(sqlite: crate::harness::SqliteHarness);
