//! The `alkstore` command-line tool and web dashboard.
//!
//! The CLI inspects queues, streams, schedules and locks, requeues dead jobs, diagnoses problems,
//! and copies databases between engines. See `docs/guide/operating.md` for usage.
//!
//! To embed the dashboard in your own axum service instead of running `alkstore serve`, use
//! [`serve::router`]:
//!
//! ```no_run
//! use alkstore::Store;
//! use alkstore_cli::serve::{PageOpts, router};
//! use alkstore_sqlite::Sqlite;
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let store = Store::<Sqlite>::open("app.db").await?.boxed();
//!     let opts = PageOpts::default().token(std::env::var("ALKSTORE_TOKEN")?);
//!     let app = axum::Router::new().nest_service("/queues", router(store, opts));
//!     let listener = tokio::net::TcpListener::bind("127.0.0.1:3000").await?;
//!     axum::serve(listener, app).await?;
//!     Ok(())
//! }
//! ```
//!
//! # Cargo features
//!
//! `cli` (on by default) builds the `alkstore` binary and the `run` function, which need clap and
//! both engines. With `default-features = false` you get only the dashboard, which uses whichever
//! engine your service opens.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

mod children;
#[cfg(feature = "cli")]
mod commands;
mod doctor;
mod fan_ins;
mod jobs;
mod label;
mod output;
mod payload;
mod policy;
mod privacy;
mod repair;
mod schedules;
mod selection;
pub mod serve;
mod timeline;
mod waits;
mod workflows;

#[cfg(feature = "cli")]
pub use commands::run;

/// The CLI only prints errors, so it doesn't need their types.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Result<T, E = BoxError> = std::result::Result<T, E>;
