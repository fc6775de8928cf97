//! The methods that workflows add to [`Attempt`](crate::worker::Attempt).

// In the order of their methods in rustdoc (see `lib.rs`).
mod steps;
mod waits;

pub(crate) mod all;
mod saga;

pub(crate) mod checkpoint;
