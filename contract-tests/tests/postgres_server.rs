//! Runs the unit tests of `postgres_server` without compiling the rest of the library again.
#![cfg(all(unix, feature = "postgres-server"))]
#![forbid(unsafe_code)]

#[path = "../src"]
#[allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "the tests use only part of it"
)]
#[allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "as in the library"
)]
mod library {
    pub mod postgres_server;
}
