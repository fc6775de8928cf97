//! alkstore's web dashboard, to mount in an axum service. See [`serve::router`].
//!
//! This crate works with any engine and depends on none. To run the dashboard as a separate
//! process, use `alkstore serve` from the `alkstore-cli` crate.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

pub mod serve;

// The CLI shares these modules, so that both tools describe jobs in the same words. They aren't
// stable API, which is why the CLI depends on an exact version of this crate.
#[doc(hidden)]
pub mod bulk;
#[doc(hidden)]
pub mod children;
#[doc(hidden)]
pub mod doctor;
#[doc(hidden)]
pub mod fan_ins;
#[doc(hidden)]
pub mod jobs;
#[doc(hidden)]
pub mod label;
#[doc(hidden)]
pub mod outages;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod payload;
#[doc(hidden)]
pub mod policy;
#[doc(hidden)]
pub mod privacy;
#[doc(hidden)]
pub mod repair;
#[doc(hidden)]
pub mod sagas;
#[doc(hidden)]
pub mod scan;
#[doc(hidden)]
pub mod schedules;
#[doc(hidden)]
pub mod tenants;
#[doc(hidden)]
pub mod timeline;
#[doc(hidden)]
pub mod waits;
#[doc(hidden)]
pub mod why;
#[doc(hidden)]
pub mod workflows;

/// Errors are only displayed, so we don't need their types.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Result<T, E = BoxError> = std::result::Result<T, E>;
