//! Lets the demo, `cargo test` and `cargo test --workspace` share one build of the libraries.
//!
//! Cargo chooses a dependency's features from the packages that a command selects, and a single
//! different feature recompiles everything above it. This crate's manifest therefore enables the
//! features that a `--workspace` build adds. `.ci/run example` fails if one is missing; to
//! find it, compare `cargo tree --format '{p} {f}'` with and without `--workspace`.
