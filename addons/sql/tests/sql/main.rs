//! Tests of `alkstore-sql`. Those of UUIDs, times and JSON are in the `drivers` workspace, which
//! has sqlx's features for them.

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails with a panic, in its helpers too"
)]

mod builder;
#[cfg(unix)] // They need the test Postgres server.
mod migrations;
mod on_store;
mod other_engines;
mod parameters;
mod places;
mod schema_changes;
mod support;
mod whole_results;
