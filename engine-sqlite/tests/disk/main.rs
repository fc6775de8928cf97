//! The engine on a slow disk: in this program, each flush takes 35 ms.
//!
//! `.ci/sqlite-versions` also runs it on the system's SQLite. That build has no contract suite, so the suite's
//! helpers are included by path.

#![cfg(target_os = "linux")]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a panic is how a test fails, and a long run prints its figures"
)]

mod commits;
mod library;
mod log;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the contract suite exports all of it"
)]
#[path = "../../../contract-tests/src/logs.rs"]
mod logs;
mod support;
