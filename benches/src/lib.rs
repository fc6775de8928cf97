//! Code that the benches share.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

mod arguments;
mod engines;
mod noop;
pub mod table;

pub use arguments::{Arguments, Length};
pub use engines::{Bench, Cases, Timer, on_each_engine};
pub use noop::{NoopConnection, NoopEngine};

/// A payload of about 100 bytes, the size of a small job or event.
pub const PAYLOAD: &str = "a payload of about one hundred bytes, as jobs and events have that \
                           carry an id and a few words";

/// Number of concurrent tasks in benches of concurrent calls.
pub const TASKS: u64 = 16;
