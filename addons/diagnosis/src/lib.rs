//! The diagnosis and repairs behind alkstore's CLI and dashboard.
//!
//! [`doctor`] looks for problems in a store, [`why`] explains why one job isn't running, and [`bulk`]
//! repairs many jobs at once. The other modules read and describe what is stored, so that both tools
//! use the same words. Argument parsing and HTML belong in the tools.
//!
//! **This crate has no stable API.** Use `alkstore-cli` or `alkstore-dashboard`, which depend on an
//! exact version of it.

#![allow(missing_docs, reason = "only our own tools use these items")]
#![forbid(unsafe_code)]

pub mod bulk;
pub mod children;
pub mod doctor;
pub mod fan_ins;
pub mod jobs;
pub mod label;
pub mod outages;
pub mod output;
pub mod payload;
pub mod policy;
pub mod privacy;
pub mod repair;
pub mod requests;
pub mod sagas;
pub mod scan;
pub mod schedules;
pub mod search;
pub mod tenants;
pub mod timeline;
pub mod waits;
pub mod why;
mod workers;
pub mod workflows;

/// Errors are only displayed, so we don't need their types.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Result<T, E = BoxError> = std::result::Result<T, E>;
