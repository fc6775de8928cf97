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
//! The `alkstore-dashboard` crate has the same [`serve`] module without clap and the engines.

#![deny(missing_docs)]
#![forbid(unsafe_code)]

mod commands;

pub use alkstore_dashboard::serve;
pub use commands::run;
#[doc(hidden)]
pub use commands::run_on as __run_on;

/// The CLI only prints errors, so it doesn't need their types.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

type Result<T, E = BoxError> = std::result::Result<T, E>;
