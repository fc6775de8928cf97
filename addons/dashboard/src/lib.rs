//! alkstore's web dashboard, to mount in an axum service. See [`serve::router`].
//!
//! This crate works with any engine and depends on none. To run the dashboard as a separate
//! process, use `alkstore serve` from the `alkstore-cli` crate.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

pub mod serve;

/// Errors are only displayed, so we don't need their types.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Result<T, E = BoxError> = std::result::Result<T, E>;
