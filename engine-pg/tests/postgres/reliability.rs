//! Crashes and random operations across all features.

#[cfg(unix)]
mod crash;
mod model;
mod stress;
