//! The contract suite on SQLite, and tests of this engine's own promises.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a panic is how a test fails, in its helpers too"
)]

mod cancel;
mod clients;
mod commands;
mod cost;
#[cfg(unix)]
mod crash;
mod dead_keys;
#[cfg(target_os = "linux")]
mod deployment;
mod explorer;
mod fairness;
#[cfg(target_os = "linux")]
mod file_handles;
mod finishing;
mod harness;
mod identity;
mod memory;
mod meter;
mod migrate;
mod model;
#[cfg(windows)]
mod network;
mod open;
mod options;
mod ordered_groups;
mod per_commit;
#[cfg(unix)]
mod permissions;
#[cfg(unix)]
mod policy;
mod process;
mod quiet;
mod reader;
mod repairs;
mod repeated_saves;
mod slow_migration;
mod sql_producers;
mod stop;
mod stream_limits;
mod stress;
mod support;
mod suspects;
mod telemetry;
#[cfg(target_os = "linux")]
mod temp_files;
mod test_kit;
mod transaction;
mod tx_end;
mod tx_programs;
mod unique;
mod versions;
mod wake;
mod without_runtime;
mod worker;
mod workflow_control;
mod yielding;

use alkstore_all_cases as _;
use alkstore_contract_tests::logs;

alkstore_contract_tests::contract!(sqlite: crate::harness::SqliteHarness, static_dispatch: cover);
