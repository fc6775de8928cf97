//! Tests that released commands, routes and types keep working, and that the stored data of every
//! release opens.
//!
//! The data files in `stored` are frozen: if one of their tests fails, change the library. Change a
//! pinned command, route or type only together with an upgrade step in the changelog.
//!
//! A test has `postgres` in its name if and only if it needs a Postgres server.

// The tests' Postgres server only runs on Unix.
#![cfg(unix)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]

mod commands;
mod newest;
mod routes;
mod sample;
mod schema;
mod step_keys;
mod stored;
mod types;
