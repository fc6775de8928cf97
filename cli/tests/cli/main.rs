//! Tests of the command and its page, on both engines.

#![allow(
    deprecated,
    reason = "the deprecated calls must keep working, and take the same path as their successors"
)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]

mod browser;
mod commands;
mod copy;
mod files;
mod health;
mod policies;
mod produce;
mod repairs;
mod runs;
mod search;
mod site;
#[cfg(target_os = "linux")]
mod sizes;
mod support;
