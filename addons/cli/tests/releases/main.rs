//! Tests that the programs and the stored data of earlier releases keep working.
//!
//! The folders `at_<commit>` and the data files in `stored` are frozen. If one of their tests fails,
//! change the library.
//!
//! A test has `postgres` in its name if and only if it needs a Postgres server.

// The tests' Postgres server only runs on Unix.
#![cfg(unix)]
#![forbid(unsafe_code)]
#![allow(deprecated, reason = "old programs use old names")]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]

mod at_1658019 {
    mod command;
    mod engine;
    pub(crate) mod harness;
    mod service;
    mod types;
}
mod at_2176618 {
    mod command;
    mod engine;
    mod forwarded;
    #[allow(dead_code, reason = "`.ci/last-release` runs this program")]
    mod handover;
    pub(crate) mod harness;
    mod service;
    mod types;
}
mod at_ae310f8 {
    mod command;
    mod engine;
    pub(crate) mod harness;
    mod service;
    mod types;
}
mod at_c3c0658 {
    mod command;
    mod engine;
    pub(crate) mod harness;
    mod service;
    mod test_kit;
    mod types;
}
mod at_33470df {
    mod command;
    mod engine;
    pub(crate) mod harness;
    mod service;
    mod types;
}
mod at_61a56ef {
    mod service;
    mod types;
}
mod at_eebf7cc {
    mod service;
    mod types;
}
mod at_67d531c {
    mod service;
}
mod contract;
mod newest;
mod renamed;
mod schema;
mod stored;
