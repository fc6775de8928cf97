//! Tests of the documentation and of the example programs.
//!
//! Tests that need a Postgres server or send signals only run on Unix.

#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]

mod agent;
#[path = "../../any_engine/tests.rs"]
mod any_engine;
mod architecture;
mod checkout;
// Formatted for the page.
#[rustfmt::skip]
mod error_types;
#[cfg(unix)]
mod existing;
mod features;
mod first_programs;
#[cfg(unix)]
mod large_payloads;
mod links;
mod nesting;
mod orders;
mod programs;
#[path = "../../recipes/mod.rs"]
mod recipes;
#[cfg(unix)]
mod scaling;
mod security;
mod sending;
mod telemetry;
#[cfg(unix)]
mod tenants;
// Formatted for the page.
#[rustfmt::skip]
mod testing;
#[cfg(unix)]
mod tutorial;

use alkstore_contract_tests::logs;
