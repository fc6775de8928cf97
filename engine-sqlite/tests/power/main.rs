//! Durability, on a simulated disk that can lose power, stall, fail or fill up.

#![cfg(all(target_os = "linux", target_pointer_width = "64"))]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a panic is how a test fails, and a long run prints its figures"
)]

mod cuts;
mod disk;
mod failures;
mod holes;
mod leases;
mod load;
mod repairs;
mod sharing;
mod stalls;
mod support;
mod system_calls;
